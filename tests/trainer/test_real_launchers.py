"""Training under the real Slurm, Open MPI and MPICH, on a private cluster of two nodes."""

import json
import re
import shutil

import pytest
import torch

from topokit_trainer.runner.folder.stored_run import read_metrics

from support.processes.launched import ROOT
from support.processes.slurm import slurm  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.dist, pytest.mark.namespaces, pytest.mark.timeout(900)]

needs_open_mpi = pytest.mark.skipif(not shutil.which("mpirun.openmpi"), reason="needs Debian's openmpi-bin")
needs_mpich = pytest.mark.skipif(not shutil.which("mpirun.mpich"), reason="needs Debian's mpich")

QUADRATIC = "ring -n 4 --steps 20 --problem quadratic"

# It writes its result to a file, because launchers interleave the lines of their tasks.
MIX = """
import json, os, socket, sys, torch
from topokit_trainer.gossip import GossipMixer

model = torch.nn.Linear(1, 1, bias=False)
mixer = GossipMixer(model, "complete")
torch.nn.init.constant_(model.weight, int(sys.argv[1]) + 2 * mixer.rank)
mixer.mix()
with open(f"result-{os.getpid()}.json", "w") as file:
    json.dump([socket.gethostname(), mixer.size, round(model.weight.item(), 3)], file)
"""

LIGHTNING = """
import json, os, torch
from lightning.pytorch import LightningModule, Trainer
from topokit_trainer.callbacks.lightning import GossipCallback

class Regression(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

model, callback = Regression(), GossipCallback("ring")
trainer = Trainer(accelerator="cpu", devices=1, num_nodes=2, strategy="ddp", max_steps=3, callbacks=callback)
trainer.fit(model, torch.utils.data.DataLoader(torch.randn(8, 2)))
with open(f"result-{os.getpid()}.json", "w") as file:
    json.dump([callback.mixer.size, model.layer.weight.tolist()], file)
"""

SITE = """
import json, os, torch
from topokit_trainer.elastic import ElasticMixer

model = torch.nn.Linear(2, 1)
site = "site" + os.environ["SLURM_PROCID"]
options = {"site": site, "lighthouse": "login:29510", "min_sites": 2, "every": 1, "timeout": 200}
with ElasticMixer(model, "ring", state=[], **options) as mixer:
    for _ in mixer.batches(8, 2, steps=3):
        mixer.mix()
with open(f"result-{os.getpid()}.json", "w") as file:
    json.dump([torch.distributed.is_initialized(), model.weight.tolist()], file)
"""

# It takes the place of ssh, and runs a command on a node of the cluster.
REMOTE_SHELL = """#!/bin/sh
node=$1
shift
exec nsenter --net=/run/netns/$node unshare --uts sh -c "hostname $node; $*"
"""

# While the file `slow` exists, a run cannot finish in time.
SLOW_MODEL = """
import os, time, torch

class Slow(torch.nn.Linear):
    def forward(self, x):
        if self.training and os.path.exists("slow"):
            time.sleep(1)
        return super().forward(x.flatten(1))

def model():
    return Slow(64, 10)
"""


@pytest.fixture
def run(slurm, tmp_path):  # noqa: F811
    """Give a function that runs a command on the cluster, in a folder with the script mix.py."""
    (tmp_path / "mix.py").write_text(MIX)
    return lambda command, **options: slurm.run(command, tmp_path, timeout=600, **options)


def results(folder):
    return sorted(json.loads(path.read_text()) for path in folder.glob("result-*.json"))


def assert_same_weights(path, other_path):
    torch.testing.assert_close(torch.load(path), torch.load(other_path), rtol=0, atol=0)


@pytest.mark.parametrize("launcher", ["sbatch", pytest.param("mpirun", marks=needs_open_mpi)])
def test_the_script_of_the_readme_gives_the_model_that_it_gives_under_torchrun(run, tmp_path, launcher):
    script = (ROOT / "docs" / "examples" / "gossip.py").read_text()
    (tmp_path / "train.py").write_text(script.replace("range(20)", "range(2)"))  # epochs
    if launcher == "sbatch":
        job = re.search(r"```sh\n(.*?)```", (ROOT / "docs" / "launch.md").read_text(), re.DOTALL)[1]
        (tmp_path / "job.sh").write_text(job)
        output = run("sbatch --wait --ntasks-per-node=2 --output=log job.sh; cat log")
    else:
        output = run("salloc -N 2 --ntasks-per-node=2 mpirun.openmpi python train.py")
    assert len(re.findall("the 4 tasks of .* form one process group", output)) == 1
    (tmp_path / "model.pt").rename(tmp_path / "tasks.pt")
    # One torchrun on each node, which must not be taken for a task that waits for the other.
    rendezvous = "--master-addr n1 --node-rank $SLURM_NODEID"
    output = run(f"srun -N 2 bash -c 'torchrun --nnodes 2 --nproc-per-node 2 {rendezvous} train.py'")
    assert "tasks of" not in output
    assert_same_weights(tmp_path / "tasks.pt", tmp_path / "model.pt")


@pytest.mark.parametrize(
    ("launch", "hosts"),
    [
        ("srun -N 2 --gpus-per-task=1", ["n1", "n2"]),
        ("printf 'n2\\nn1\\n' > hosts; SLURM_HOSTFILE=hosts srun -n 2 --distribution=arbitrary", ["n1", "n2"]),
        pytest.param("mpirun.openmpi -n 2", ["login"] * 2, marks=needs_open_mpi),
        pytest.param("mpirun.mpich -n 2 bash -c '\"$@\"; true' wrapper", ["login"] * 2, marks=needs_mpich),
        pytest.param("salloc -N 2 mpirun.mpich", ["n1", "n2"], marks=needs_mpich),
    ],
)
def test_tasks_find_each_other_without_a_variable(run, tmp_path, launch, hosts):
    run(f"{launch} python mix.py 0")
    assert results(tmp_path) == [[host, 2, 1.0] for host in hosts]


@pytest.mark.parametrize(
    ("launch", "variables"),
    [
        pytest.param("mpirun.openmpi --mca plm_rsh_agent $PWD/rsh -H n2,n1", "-x MASTER_ADDR=n2", marks=needs_open_mpi),
        pytest.param(
            "mpirun.mpich -launcher rsh -launcher-exec $PWD/rsh -hosts n2,n1",
            "-genv MASTER_ADDR n2 -genv MASTER_PORT 29500",
            marks=needs_mpich,
        ),
    ],
)
def test_mpirun_on_two_hosts_without_slurm_names_the_variables_that_it_needs(run, tmp_path, launch, variables):
    (tmp_path / "rsh").write_text(REMOTE_SHELL)
    (tmp_path / "rsh").chmod(0o755)
    assert f"mpirun {variables.replace('n2', 'HOST')}" in run(f"{launch} python mix.py 0", check=False)
    run(f"{launch} {variables} python mix.py 0")
    assert results(tmp_path) == [["n1", 2, 1.0], ["n2", 2, 1.0]]


def test_two_steps_of_a_job_on_one_host_do_not_mix(run, tmp_path):
    step = "srun -n 2 --overlap python mix.py"
    run(f"sbatch --wait -n 4 -N 1 -w n1 --wrap '{step} 0 & {step} 10 & wait'")
    assert results(tmp_path) == [["n1", 2, 1.0]] * 2 + [["n1", 2, 11.0]] * 2


def test_a_batch_script_without_srun_is_alone_even_if_a_step_has_submitted_it(run, tmp_path):
    submit = "sbatch --wait -n 4 -w n1 --wrap 'python mix.py 0'"
    run(submit)
    run(f'srun -N 2 bash -c "[ \\$SLURM_PROCID = 1 ] || {submit}"')
    assert results(tmp_path) == [["n1", 1, 0.0]] * 2


@pytest.mark.skipif(not shutil.which("script"), reason="needs util-linux's script for a terminal")
def test_an_interactive_shell_of_several_tasks_names_two_commands_that_work(run, tmp_path):
    commands = ["python mix.py 20", "WORLD_SIZE=1 python mix.py 0", "srun --overlap python mix.py 10", "exit\n"]
    (tmp_path / "typed.sh").write_text("; ".join(commands))
    output = run("script --quiet --return --command 'srun -n 2 -w n1 --pty bash --norc' /dev/null < typed.sh")
    assert "type srun --overlap before the command" in output
    assert results(tmp_path) == [["n1", 1, 0.0], ["n1", 2, 11.0], ["n1", 2, 11.0]]


@pytest.mark.skipif(not shutil.which("script"), reason="needs util-linux's script for a terminal")
def test_under_pty_a_wrapper_script_is_refused_and_with_exec_it_joins(run, tmp_path):
    (tmp_path / "alone.sh").write_text("[ -t 0 ] || exit 0\nsetsid --wait python mix.py 0\ntrue\n")
    (tmp_path / "joins.sh").write_text("exec python mix.py 10\n")
    launch = "script --quiet --return --command 'srun -n 2 -w n1 --pty bash {}' /dev/null"
    assert "start Python with exec" in run(launch.format("alone.sh"))
    run(launch.format("joins.sh"))
    assert results(tmp_path) == [["n1", 2, 11.0], ["n1", 2, 11.0]]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("srun", "srun python mix.py 10", [[2, 11.0]] * 2),
        ("srun", "WORLD_SIZE=2 MASTER_PORT=29511 srun python mix.py 10", [[2, 11.0]] * 2),
        ("srun", "python mix.py 10", [[1, 10.0]]),
        ("srun", "torchrun --standalone --nproc-per-node 2 mix.py 10", [[2, 11.0]] * 2),
        pytest.param("mpirun.mpich", "mpirun.mpich python mix.py 10", [[2, 11.0]] * 2, marks=needs_mpich),
        pytest.param("mpirun.mpich", "python mix.py 10", [[1, 10.0]], marks=needs_mpich),
        pytest.param("mpirun.openmpi", "srun python mix.py 10", [[2, 11.0]] * 2, marks=needs_open_mpi),
    ],
)
def test_a_job_that_a_task_submits_has_its_own_ranks(run, tmp_path, first, second, expected):
    submit = f"if mixer.rank == 0: os.system('sbatch --wait -N 2 --wrap \"{second}\"')\n"
    (tmp_path / "submit.py").write_text(MIX + submit)
    run(f"sbatch --wait -N 2 --wrap '{first} python submit.py 0'")
    assert sorted(result[1:] for result in results(tmp_path)) == sorted([[2, 1.0]] * 2 + expected)


@needs_mpich
def test_a_launcher_that_cannot_be_joined_names_variables_that_work(run, tmp_path):
    launch = "mpirun.mpich -pmi-port -n 2"
    assert "would train separate models" in run(f"{launch} bash -c 'python mix.py 0 2>&1 || true'")
    variables = "RANK=$PMI_ID WORLD_SIZE=2 LOCAL_RANK=$PMI_ID MASTER_ADDR=login MASTER_PORT=29512"
    run(f"{launch} bash -c '{variables} python mix.py 10'")
    assert results(tmp_path) == [["login", 1, 0.0]] + [["login", 2, 11.0]] * 2  # task 0 cannot know of the others


def test_lightning_joins_the_tasks_itself(run, tmp_path):
    pytest.importorskip("lightning")
    (tmp_path / "fit.py").write_text(LIGHTNING)
    assert "tasks of srun" not in run("srun -N 2 --ntasks-per-node=1 python fit.py")
    first, second = results(tmp_path)
    assert first == second
    assert first[0] == 2


def test_each_task_with_an_elastic_mixer_is_a_site(run, tmp_path):
    pytest.importorskip("torchft")
    (tmp_path / "one_site.py").write_text(SITE)
    lighthouse = "topokit lighthouse --bind 0.0.0.0:29510 --heartbeat-timeout 100 > lighthouse.log 2>&1"
    run(f"{lighthouse} & srun -N 2 python one_site.py; status=$?; kill $!; exit $status")
    first, second = results(tmp_path)
    assert first == second  # they began with different weights
    assert first[0] is False


@pytest.mark.parametrize(
    ("program", "note"),
    [("topokit train", "python -m topokit_trainer"), ("python -m topokit_trainer", "differ in --seed and --out")],
)
def test_each_task_can_run_a_simulation_of_its_own(run, tmp_path, program, note):
    output = run(f"srun -N 2 bash -c '{program} {QUADRATIC} --seed $SLURM_PROCID --out run$SLURM_PROCID'")
    assert output.count(note) == 1
    first, second = (read_metrics(tmp_path / f"run{task}")[-1] for task in range(2))
    assert first["step"] == second["step"] == 20
    assert first["loss"] != second["loss"]


def test_a_job_that_reaches_its_time_limit_and_is_submitted_again_ends_like_one_without_a_break(run, tmp_path):
    (tmp_path / "mine.py").write_text(SLOW_MODEL)
    options = "--model mine:model --gradients loop --steps 100 --eval-every 100 --checkpoint-every 100"
    job = f"#!/bin/bash\n#SBATCH --nodes=2\nsrun python -m topokit_trainer ring -n 4 {options} --out $1\n"
    (tmp_path / "job.sh").write_text(job)
    (tmp_path / "slow").touch()
    # The limit is set once the run has begun, which takes more than the shortest limit on a busy machine.
    run(
        "job=$(sbatch --parsable --output=first.log job.sh resumed)\n"
        'until [ -s resumed/metrics.csv ] || [ -z "$(squeue --noheader --job $job)" ]; do sleep 1; done\n'
        "sleep 5; scontrol update JobId=$job TimeLimit=1\n"
        'while [ -n "$(squeue --noheader --job $job)" ]; do sleep 1; done'
    )
    log = (tmp_path / "first.log").read_text()
    assert "DUE TO TIME LIMIT" in log
    # Slurm kills srun together with the script's shell, so the log may lack the run's last note.
    (checkpoint,) = (tmp_path / "resumed" / "checkpoints").glob("step-*")
    step = int(checkpoint.name.removeprefix("step-"))
    assert 0 < step < 100
    (tmp_path / "slow").unlink()
    assert f"resuming after step {step}\n" in run("sbatch --wait --output=second.log job.sh resumed; cat second.log")
    run("sbatch --wait job.sh whole")
    assert_same_weights(tmp_path / "resumed" / "averaged-model.pt", tmp_path / "whole" / "averaged-model.pt")


@pytest.mark.parametrize(("prefix", "saves"), [("srun", True), ("exec", True), ("", False)])
def test_a_command_in_a_batch_script_saves_only_after_srun_or_exec(run, tmp_path, prefix, saves):
    (tmp_path / "mine.py").write_text(SLOW_MODEL)
    (tmp_path / "slow").touch()
    options = "--model mine:model --gradients loop --steps 1000 --eval-every 1000 --checkpoint-every 1000"
    (tmp_path / "job.sh").write_text(f"#!/bin/bash\n{prefix} topokit train ring -n 4 {options} --out run\n")
    run(
        "job=$(sbatch --parsable --output=log job.sh)\n"
        'until [ -s run/metrics.csv ] || [ -z "$(squeue --noheader --job $job)" ]; do sleep 1; done\n'
        "sleep 20; scancel $job\n"  # it signals a job as the time limit does
        'while [ -n "$(squeue --noheader --job $job)" ]; do sleep 1; done'
    )
    assert (tmp_path / "run" / "metrics.csv").exists()
    assert bool(list(tmp_path.glob("run/checkpoints/step-*"))) == saves
