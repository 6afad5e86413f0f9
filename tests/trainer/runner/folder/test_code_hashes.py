"""A run folder resumes with unchanged code, and with no other."""

import json
import re
import shutil
import subprocess
import sys
import warnings
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import pytest

from topokit import design
from topokit.errors import InputError
from topokit_trainer import TrainConfig
from topokit_trainer.compat.run_identities import identity_of_old_run
from topokit_trainer.runner.folder.comparison import differences_in_code, parse_identity
from topokit_trainer.runner.folder.hashing.user_code import is_library
from topokit_trainer.runner.folder.identity import IdentityCheck, OtherRunError

from support.processes.launched import environment

pytestmark = pytest.mark.integration

RELEASED_HASHES = json.loads(Path(__file__).with_name("released_code_hashes.json").read_text())
IMPORTS = """
import abc, argparse, collections, dataclasses, enum, functools, logging, pathlib, re, sys, threading
import networkx as nx, numpy as np, scipy.sparse, torch, topokit, topokit_trainer
from copy import deepcopy
from topokit_trainer import TrainConfig, train
from topokit_trainer.runner.algorithms import Algorithm
from support.cases.problems import blobs, linear
"""
# Each cell defines f. Replacing 11 by 12 changes what f does, and replacing 77 by 78 does not.
CELLS = [
    "f = lambda x: 11 * x",
    "def f(x):\n 'Text 77.'\n return x in {'a', 'b', 'c', 11}  # 77",
    "a, b = 11, 77\nf = lambda x: [a * y for y in x]",
    "make = lambda a, b: lambda x: a * x\nf = make(11, 77)",
    "make = lambda a: lambda: a\ng, h = make(1), make(11)\nf = lambda: g() + h()",
    "def f(x, a=11): return a",
    "def f(x, *, a=[11]): return a",
    "def g(x): return f(x - 11)\ndef f(x): return g(x)",
    "f = functools.partial(torch.optim.lr_scheduler.StepLR, step_size=11)",
    "f = functools.partial(print, 11, file=sys.stdout)",
    "f = torch.nn.CrossEntropyLoss(torch.tensor([1, 11], dtype=torch.bfloat16))",
    "f = torch.nn.CrossEntropyLoss(ignore_index=11).forward",
    "args = argparse.Namespace(lr=11, steps=77)\nf = lambda: args.lr",
    "args = {'lr': 11, 'steps': 77}\nf = lambda: args['lr']",
    "args = dict(a=1, b=11)\nf = lambda: print(args['a'], **args)",
    "args = argparse.Namespace(a=1, b=11)\nf = lambda: print(args.a, vars(args))",
    "args = argparse.Namespace(b=11)\nf = lambda: print(args)",
    "args = argparse.Namespace(a=1, b=11)\nf = lambda: print(args.a, args)",
    "args = argparse.Namespace(a=11, steps=77)\ng = lambda given: given.a\nf = lambda: g(args)",
    "args = dict(a=11, steps=77)\ng = lambda given: given['a']\nf = lambda: g(args)",
    "args = dict(a=1, b=11)\ng = lambda args: print(args['a'], **args)\nf = lambda: g(args)",
    "args = dict(a=1, b=11)\nkeys = ['b']\ng = lambda w: w['a'] + w[keys[0]]\nf = lambda: g(args)",
    "args = argparse.Namespace(a=1, b=11)\nf = functools.partial(lambda given: (given.a, vars(given)), args)",
    "args = argparse.Namespace(a=11, steps=77)\nf = lambda: getattr(args, 'a', 0)",
    "args = argparse.Namespace(a=1, b=11)\ng = lambda s, key='b': s.a + getattr(s, key)\nf = lambda: g(args)",
    "ARGS = dict(a=1, b=11)\ng = lambda given: print(given['a'], **given)\nf = lambda: g(ARGS)",
    "ARGS = dict(a=1, b=11)\ndef f():\n rest = dict(ARGS)\n print(rest.pop('a'), **rest)",
    "ARGS = dict(a=1, b=11)\nf = lambda: print(**ARGS | {'a': 2})",
    "ARGS = dict(a=11, steps=77)\nf = lambda: ARGS.get('a', 0)",
    "ARGS = dict(a=11, steps=77)\ng = lambda given, x: x[given.get('a')]\nf = lambda x: g(ARGS, x)",
    "args = argparse.Namespace(device=11, steps=77)\nf = functools.partial(lambda s, x: [x.device for _ in x], args)",
    "TABLE = dict(a=1, b=11)\nf = lambda key: TABLE[key.lower()] + (key == 'a')",
    "TABLE = dict(a=1, b=11)\nf = lambda given: TABLE[given.key] + TABLE.get('a')",
    "TABLE = dict(a=1, b=11)\nf = lambda key: TABLE.get(key) + TABLE.get('a')",
    "args = argparse.Namespace(w=dict(a=1, b=11))\nf = functools.partial(lambda s: (s.w['a'], s.w.copy()), args)",
    "args = argparse.Namespace(a=11, new77=0)\nclass A:\n def __init__(self, args): self.args = args\n"
    " def __call__(self): return self.args.a\nf = A(args)",
    "@dataclasses.dataclass\nclass A:\n a: int = 11\n steps: int = 77\nf = functools.partial(lambda s: s.a, A())",
    "@dataclasses.dataclass\nclass A:\n a: int = 1\n def __call__(self): return 11 * self.a\nf = A()",
    "args = TrainConfig(lr=11, steps=77)\nf = lambda: print(args)",
    "a = np.zeros(5000)\na[2500] = 11\nf = lambda x: a.T @ x",
    "a = scipy.sparse.eye_array(3).tocsr() * 11\nf = lambda x: a @ x",
    "a = torch.eye(11).to_sparse()\nf = lambda x: a @ x",
    "a = np.random.default_rng(11)\nf = lambda: a.normal()",
    "a = torch.Generator().manual_seed(11)\nf = lambda: a",
    "a = nx.path_graph(11)\n77 % 2 and a.edges\nf = lambda: a.edges",
    "a = topokit.design('ring', 11)\nf = lambda: a.round(0)",
    "a = topokit.design('path', 11, weights='fmmc')\nf = lambda: a.round(0)",
    "a = topokit.analyze('ring', 11, seed=77)\nf = lambda: a.spectral_gap",
    "a = [topokit.analyze('ring-lattice:degree=' + str(11 % 5 * 2), 7)]\nf = lambda: a[0].slem",
    "a, k = topokit.analyze(nx.circulant_graph(7, [1, 11 - 10])), 'slem'\nf = lambda: getattr(a, k)",
    "a = topokit.compare(['ring'], 11, columns=['gap'])\nf = lambda: print(a)",
    "g = {1: topokit.slem, 0: topokit.beta}[11 % 2]\nf = lambda: g",
    "a = [np.exp, torch.exp, torch.float32, np.float32(11), re.compile('a')]\nf = lambda: a",
    "a = pathlib.Path('11')\nf = lambda: a",
    "a = [11, threading.Lock(), logging.getLogger('a'), torch.empty(0)]\na.append(a)\nf = lambda: a",
    "a = collections.namedtuple('A', 'b')(11)\nf = lambda: a.b",
    "a = collections.defaultdict(list, b=11)\nf = lambda: a['b']",
    "class A(enum.Enum):\n b = 11\nf = lambda: A.b.value",
    "@torch.no_grad()\ndef f(): return 11",
    "@functools.cache\ndef f(): return 11",
    "@functools.singledispatch\ndef g(x): pass\n@g.register\ndef _(x: int): return 11\nf = lambda x: g(x)",
    "f = functools.singledispatch(lambda x: x)\n11 % 2 or f.register(int, lambda x: -x)",
    "class f:\n @functools.singledispatchmethod\n def g(self, x): pass\n"
    " @g.register\n def _(self, x: int): return 11\n @g.register\n def _(self, x: str): pass",
    "f = torch.func.vmap(torch.func.grad(lambda x: 11 * x))",
    "f = torch.func.vmap(torch.sin, in_dims=11)",
    "class A(Algorithm):\n a = 11\nclass f(A):\n 'Text 77.'\n def step(self): super().step()",
    "class f:\n @staticmethod\n def g(): return 11",
    "class f:\n @classmethod\n def g(cls): return 11",
    "class f:\n @property\n def g(self): return 11",
    "class f:\n @functools.cached_property\n def g(self): return 11",
    "class A(torch.nn.Module):\n def forward(self, x): return 11 * x\nf = torch.nn.Sequential(A())",
    "class A(torch.autograd.Function):\n @staticmethod\n def forward(c, x): return 11\nf = A.apply",
    "@dataclasses.dataclass(slots=True)\nclass A:\n a: int\n b: list = dataclasses.field(default_factory=list)\n"
    "f = A(11)",
    "def f():\n class A:\n  b = a\n return A\na = 11",
    "f = type('A', (Algorithm,), {'step': lambda self: 11})",
    "class A(Algorithm):\n def step(self): return self.a\nf = type('B', (A,), {'a': 11})",
]
MINE = "class Mine(Algorithm):\n def step(self, nodes, step): nodes.descend(step + 11); nodes.mix(step)\n"
RUNS = {
    "algorithm": f"{MINE}named = dict(algorithm=Mine)",
    "algorithm local": f"{MINE}def make():\n class Local(Mine): pass\n return Local\nnamed = dict(algorithm=make())",
    "optimizer": "parts['optimizer'] = lambda model: torch.optim.SGD(model.parameters(), lr=0.11)",
    "scheduler": "parts['scheduler'] = lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.11)",
    "evaluate": "parts['evaluate'] = lambda model: {'mine': 11}",
    "problem": "a = np.full(2, 11)\nparts = dict(problem=topokit_trainer.Problem(lambda x, index: x - a, 2))",
    "problem named": "parts = {}\nnamed = dict(problem=lambda n: topokit_trainer.Problem(lambda x, index: x - 11, 2))",
}


@pytest.fixture
def cell(monkeypatch, tmp_path):
    """Return a function that runs code as a notebook does: in `__main__`, without a file."""
    module = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)
    monkeypatch.chdir(tmp_path)

    def run(code):
        exec(code, vars(module))
        return module

    run(f"{IMPORTS}named = dict()\nparts = dict(model=linear, data=blobs())")
    return run


def train_in(cell, steps=1):
    cell("if 'model' in parts: named['gradients'] = 'loop'")
    config = f"TrainConfig(steps={steps}, dtype='float64', out='run', checkpoint_every=1, **named)"
    return "\n".join(cell(f"lines = []\ntrain('ring', {config}, nodes=2, report=lines.append, **parts)").lines)


RING = design("ring", 2)


def check_of(parts, **settings):
    return IdentityCheck(TrainConfig(**{"out": "run"} | settings).with_defaults(), RING, parts, None, writes=True)


def hashes_of(loss, **settings):
    return check_of({"loss": loss}, **settings).identity


def changes(now, stored):
    return [
        each.change.removeprefix("the code of ").removesuffix(" has changed")
        for each in differences_in_code(now, stored)
    ]


@pytest.mark.parametrize("code", CELLS)
def test_only_an_edit_that_matters_is_a_change(cell, code):
    stored = hashes_of(cell(code).f, steps=77)
    assert not changes(hashes_of(cell("\n\n" + code.replace("77", "78")).f, steps=78), stored)
    assert changes(hashes_of(cell(code.replace("11", "12")).f, steps=77), stored)


SETTINGS = [
    "argparse.Namespace({})",
    "dict({})",
    "collections.OrderedDict({})",
    "[dict(inner=argparse.Namespace({}))]",
    "type('Plain', (), dict(__init__=lambda self, **values: vars(self).update(values)))({})",
    "(lambda **values: collections.namedtuple('A', values)(**values))({})",
    "(lambda **values: dataclasses.make_dataclass('A', values, slots=True)(**values))({})",
    "type('Constants', (), dict({}))",
]


@pytest.mark.parametrize("kind", SETTINGS)
def test_all_values_of_an_object_of_settings_count_except_the_copies_of_topokits(cell, kind):
    def identity(values, **settings):
        return hashes_of(cell(f"args = {kind.format(values)}\nf = lambda: print(args)").f, **settings)

    stored = identity("a=1, n=4, k=0, where='one/', on='cpu'", steps=4, seed=0, out="one", device="cpu")
    moved = {"steps": 8, "seed": 5, "out": "two", "device": "auto"}
    assert not changes(identity("a=1, n=8, k=5, where='./two', on='auto'", **moved), stored)
    assert re.search(r"\ba\b", changes(identity("a=2, n=8, k=5, where='two', on='auto'", **moved), stored)[0])
    assert "added" in changes(identity("a=1, n=8, k=5, where='two', on='auto', added=0", **moved), stored)[0]


@pytest.mark.parametrize(
    ("before", "after"),
    [("steps=50", "steps=100"), ("noise_seed=1", "noise_seed=2"), ("steps=4, power=4", "steps=8, power=8")],
    ids=["other steps", "another seed", "two values that follow the steps"],
)
def test_no_name_makes_a_value_a_copy(cell, before, after):
    stored = hashes_of(cell(f"args = argparse.Namespace({before})\nf = lambda: print(args)").f, steps=4)
    assert changes(hashes_of(cell(f"args = argparse.Namespace({after})").f, steps=8), stored)


@pytest.mark.parametrize(
    "holder", ["f = lambda x: {}", "class A:\n def __call__(self, x): return self.{}\nf = A()\nf.cfg = cfg"]
)
@pytest.mark.parametrize("read", ["cfg.get('a')", "cfg.get('a', 0.5)", "cfg.get('a', x)"])
def test_get_reads_one_entry(cell, holder, read):
    def identity(values):
        return hashes_of(cell(f"cfg = dict({values})\n{holder.format(read)}").f)

    stored = identity("a=1, started=1")
    assert not changes(identity("a=1, started=2"), stored)
    assert changes(identity("a=2, started=1"), stored)
    without_entry = identity("started=1")
    assert not changes(identity("started=2"), without_entry)
    assert changes(without_entry, stored)


@pytest.mark.parametrize(
    "code",
    [
        "f = lambda: getattr(args, 'a')",
        "f = lambda: getattr(args, 'a', None)",
        "f = lambda: getattr(outer.args, 'a', 0)",
        "f = lambda: getattr(outer, 'args').a",
        "class A:\n def __call__(self): return getattr(self.args, 'a', 0)\nf = A()\nf.args = args",
    ],
)
def test_getattr_with_a_constant_name_reads_one_value(cell, code):
    def identity(values):
        return hashes_of(cell(f"args = argparse.Namespace({values})\nouter = argparse.Namespace(args=args)\n{code}").f)

    stored = identity("a=1, started=1")
    assert not changes(identity("a=1, started=2"), stored)
    assert changes(identity("a=2, started=1"), stored)
    assert changes(identity("started=1"), stored)


def test_a_loss_that_reads_the_steps_depends_on_them(cell):
    stored = hashes_of(cell("args = argparse.Namespace(steps=4)\nf = lambda step: step / args.steps").f, steps=4)
    assert changes(hashes_of(cell("args.steps = 8").f, steps=8), stored) == ["loss (args.steps)"]


@pytest.mark.parametrize(
    "code",
    [
        "args = argparse.Namespace(total=4)\ng = lambda t, given: t / given.total\nf = lambda t: g(t, args)",
        "args = dict(total=4)\nf = lambda t: t / args.get('total')",
        "class A:\n total = 4\ng = lambda t, given: t / given.total\nf = lambda t: g(t, A)",
        "@dataclasses.dataclass\nclass A:\n total: int\n @property\n def half(self): return self.total / 2\n"
        "args = A(4)\nf = lambda t: t / args.half",
        "f = functools.partial(lambda t, total: t / total, total=4)",
    ],
    ids=["helper", "get", "class", "property", "partial"],
)
def test_a_loss_that_reads_the_steps_indirectly_depends_on_them(cell, code):
    stored = hashes_of(cell(code).f, steps=4)
    assert "total" in changes(hashes_of(cell(code.replace("4", "8")).f, steps=8), stored)[0]


@pytest.mark.parametrize(("part", "counts"), [("loss", False), ("evaluate", True)])
def test_an_absolute_path_counts_unless_results_show_what_it_holds(cell, part, counts):
    stored, now = (check_of({part: cell(f"a = '/{job}/data'\nf = lambda: a").f}).identity for job in ("one", "two"))
    assert bool(changes(now, stored)) == counts


@pytest.mark.slow
def test_new_processes_give_the_same_hashes():
    cells = [*CELLS, "f = torch.compile(lambda x: 11 * x)"]
    script = (
        f"{IMPORTS}from topokit_trainer.runner.folder.hashing.parts import UserParts\n"
        f"for code in {cells}:\n exec(code)\n print(UserParts(TrainConfig(), dict(evaluate=f)).code)"
    )
    command = [sys.executable, "-c", script]
    first, second = (
        subprocess.check_output(command, env=environment(PYTHONHASHSEED=seed), timeout=200).splitlines()
        for seed in "12"
    )
    assert first == second
    assert len(first) == len(cells)


@pytest.mark.slow
def test_workers_record_the_identity_that_their_caller_would(cell):
    cell("""
import random
@dataclasses.dataclass(slots=True)
class Options:
    scale: int = 11
options = Options()
def main(jobs, steps, out):
    class Local(Algorithm):
        def step(self, nodes, step): nodes.descend(step + 0 * options.scale); nodes.mix(step)
    class Noisy(torch.utils.data.Subset):
        def __getitems__(self, indices): return [(x * random.random(), y) for x, y in super().__getitems__(indices)]
    data = lambda: (Noisy(blobs().train, range(32)), blobs().test)
    model = lambda: torch.nn.Sequential(torch.nn.Dropout(0.2), linear())
    settings = dict(nodes=2, batch_size=4, seed=[0, 1], gradients="loop", steps=steps, out=out, jobs=jobs)
    topokit_trainer.sweep("ring", algorithm=Local, data=data, model=model, **settings)
main(2, 1, "workers")
main(1, 1, "caller")
""")
    keys = ("code", "built", "data", "model", "results")
    there, here = (
        [[json.loads(file.read_text())[key] for key in keys] for file in sorted(Path(out).glob("*/identity.json"))]
        for out in ("workers", "caller")
    )
    assert len(there) == 2
    assert there == here
    cell("main(2, 2, 'caller')\noptions.scale = 12")
    cell("main(2, 3, 'caller')")
    assert len(list(Path("caller/earlier-runs").glob("*~2"))) == 2
    assert not list(Path("caller").glob("*/earlier-models"))  # the runs have begun anew


@pytest.mark.parametrize(
    "code",
    [
        *("f = lambda: cfg.opt.lr", "f = lambda: cfg['opt']", "f = functools.partial(print, cfg.opt)"),
        "f = functools.partial(lambda given: print(given.opt), cfg)",
        "cfg.name = 'a'\ncfg.pop('steps')\nf = functools.partial(lambda given: print(given.name, **given), cfg)",
        "cfg.opt.steps = 77\nf = functools.partial(lambda given: given.opt.lr + 1, cfg)",
    ],
)
def test_only_the_options_of_hydra_that_are_read_count(cell, code):
    pytest.importorskip("omegaconf")
    code = "import omegaconf\ncfg = omegaconf.OmegaConf.create(dict(steps=77, lr=11, opt={'lr': '${lr}'}))\n" + code
    test_only_an_edit_that_matters_is_a_change(cell, code)


@pytest.mark.parametrize("part", RUNS)
def test_a_cell_resumes_until_it_is_edited(cell, part):
    cell(RUNS[part])
    train_in(cell)
    cell(RUNS[part])
    assert "resuming after step 1" in train_in(cell, 2)
    cell(RUNS[part].replace("11", "12"))
    with pytest.raises(InputError, match=f"the code of {part.split()[0]} .*changed since the run in run"):
        train_in(cell, 2)


@pytest.mark.parametrize(
    ("array", "rounding", "edit"),
    [
        ("x", 1e-13, 1e-7),
        ("x.tolist()", 1e-13, 1e-7),
        ("x.sum()", 1e-15, 1e-7),
        ("float(x.sum())", 1e-15, 1e-7),
        ("scipy.sparse.csr_array(x.reshape(2, -1))", 1e-13, 1e-7),
        ("x.astype('float32').astype(float)", 2e-7, 1e-3),
        ("torch.tensor(x).float()", 2e-7, 1e-3),
        ("torch.tensor(x).bfloat16()", 2e-7, 0.02),
        ("torch.nn.Parameter(torch.tensor(x).float())", 2e-7, 1e-3),
        ("[1e9 * np.ones(9), x]", 1e-13, 1e-7),
    ],
)
def test_floats_that_another_processor_rounds_differently_are_no_edit(cell, array, rounding, edit):
    def code_of(error):
        noise = f"1 + {error} * np.random.default_rng(1).random(70_000)"
        return hashes_of(cell(f"x = np.random.default_rng(0).random(70_000) * ({noise})\na = {array}\nf = lambda: a").f)

    stored = code_of(0)
    rounded = code_of(4 * rounding)
    assert rounded.code != stored.code
    assert not changes(rounded, stored)
    assert changes(code_of(edit), stored)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("[np.arange(9.0), np.ones(9), 'mean']", "[np.arange(9.0), np.ones(9), 'sum']"),
        ("[np.arange(9.0), np.ones(9)]", "[np.ones(9), np.arange(9.0)]"),
        *(("np.inf", "0.5"), ("-np.inf", "-0.5"), ("np.nan", "0.25"), ("np.inf", "-np.inf")),
    ],
)
def test_rounding_does_not_hide_another_change(cell, old, new):
    stored, now = (hashes_of(cell(f"a = {value}\nf = lambda: a").f) for value in (old, new))
    assert changes(now, stored) == ["loss (a)"]


def compare_with_record(parts, record):
    """Compare with a stored run that has this record of its code."""
    check = check_of(parts)
    check.stored = parse_identity(record | {"settings": check.identity.settings})
    check.require_same_settings_and_code()


@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="the stored hashes are of this version's bytecode")
@pytest.mark.parametrize("release", RELEASED_HASHES)
def test_released_hashes_of_code_that_uses_topokit_fit_until_it_is_edited(cell, release):
    for code, record in RELEASED_HASHES[release].items():
        if "code" not in record:  # it is the entry of a config.json
            record = identity_of_old_run({"steps": 1, "code": record}, {}, None)
        record = {"version": 1} | record  # that form has the code of a loss, but not its results
        with warnings.catch_warnings(record=True) as unknown:
            warnings.simplefilter("always")
            compare_with_record({"loss": cell(code).f}, record)
        edited = {"loss": cell(code.replace("11", "12")).f}
        # These hashed all objects in another way, and the others objects of settings.
        if release in ("0.11.0", "0.12.0") or ("TrainConfig" in code and record["version"] == 1):
            assert "cannot check whether loss changed" in str(unknown[0].message)
        else:
            with pytest.raises(OtherRunError):
                compare_with_record(edited, record)


@pytest.mark.parametrize("version", [2, 3])
def test_an_earlier_record_of_settings_is_compared_as_far_as_it_can_be(cell, version):
    code = "a = 11\nf = lambda model: a"
    hashes = {name: list(each.checksum) for name, each in check_of({"evaluate": cell(code).f}).identity.code.items()}
    record = {"version": version, "python": check_of({}).identity.python, "code": hashes}
    compare_with_record({"evaluate": cell(code).f}, record)
    with pytest.raises(OtherRunError, match=r"evaluate \(a\)"):
        compare_with_record({"evaluate": cell(code.replace("11", "12")).f}, record)
    with pytest.warns(RuntimeWarning, match="cannot check whether evaluate changed"):
        compare_with_record({"evaluate": cell("a = argparse.Namespace(b=1)").f}, record)


def test_a_part_cannot_be_added_or_left_out():
    plain, scheduled = (check_of(parts).identity for parts in ({"on_step": print}, {"scheduler": print}))
    assert changes(plain, scheduled) == ["the stored runs had your own scheduler"]
    assert changes(scheduled, plain) == ["scheduler"]


def test_objects_that_cannot_be_hashed_count_by_their_class(cell):
    cell("class A: pass\npeers = [A() for _ in range(20)]\nfor a in peers: a.peers = set(peers)")
    cell("a = (k for k in range(9))\nparts['evaluate'] = lambda model: {'mine': next(a) + len(peers)}")
    train_in(cell)
    assert "resuming" in train_in(cell, 2)


def test_modules_are_hashed_as_files_and_as_loaded_objects(cell, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "hashed_late.py").write_text("b = 1")
    (tmp_path / "hashed.py").write_text("a = 'mean'\ndef f():\n import hashed_late\n return a")

    def identity():
        return check_of({}, problem="hashed:f").identity

    stored = identity()
    other_bytecode = stored.code["problem: "]._replace(checksum=stored.code["problem: a"].checksum)
    of_other_python = replace(stored, python="3.0", code=stored.code | {"problem: ": other_bytecode})
    assert not changes(stored, of_other_python)
    assert changes(stored, replace(of_other_python, files={"hashed": "edited"})) == ["problem"]
    cell("import hashed\nhashed.a = 'median'")
    assert changes(identity(), stored) == ["problem (a)"]
    (tmp_path / "hashed_late.py").write_text("b = 2")
    assert "the file of hashed_late" in changes(identity(), stored)[0]


@pytest.mark.parametrize(
    ("code", "name"),
    [
        ("began = 11\nparts['evaluate'] = lambda model: {'elapsed': 20 - began}", "began"),
        (
            "a = linear()\nnext(a.parameters()).data += 11\nparts['evaluate'] = lambda model: a and {}",
            "a.weight",
        ),
        ("args = argparse.Namespace(epochs=11)\nparts['evaluate'] = lambda model: args and {}", "args.epochs"),
    ],
)
def test_a_harmless_change_needs_resume_anyway_once(cell, code, name):
    cell(code)
    train_in(cell)
    cell(code.replace("11", "12"))
    with pytest.raises(InputError, match=rf"\({name}\).* changed .*--resume-anyway"):
        train_in(cell, 2)
    cell("named['resume_anyway'] = True")
    with pytest.warns(RuntimeWarning, match="resuming anyway"):
        assert "resuming after step 1" in train_in(cell, 2)
    cell("del named['resume_anyway']")
    assert "resuming after step 2" in train_in(cell, 3)


@pytest.mark.parametrize("steps", ["run.steps", "getattr(run, 'steps')"])
@pytest.mark.parametrize("anyway", [False, True])
def test_a_run_is_not_extended_if_its_scheduler_reads_the_steps(cell, steps, anyway):
    cell(f"parts['scheduler'] = lambda x: torch.optim.lr_scheduler.CosineAnnealingLR(x, {steps})")
    cell("run = TrainConfig(steps=1)")
    train_in(cell)
    cell(f"run = TrainConfig(steps=2)\nnamed['resume_anyway'] = {anyway}")
    with pytest.raises(InputError, match="its scheduler gives other learning rates for 2"):
        train_in(cell, 2)


def test_a_problem_in_float32_resumes_after_other_rounding(cell):
    code = "a = np.linspace(1, 2, 5, dtype='float32') * np.float32({})\n"
    code += "parts = dict(problem=topokit_trainer.Problem(lambda x, index: x - a, 5))"
    cell(code.format(1))
    train_in(cell)
    cell(code.format(1 + 2e-7))
    assert "resuming" in train_in(cell, 2)


def test_hashes_do_not_depend_on_how_topokit_is_written(cell, monkeypatch):
    script = cell("slem, a = topokit.slem, [topokit.analyze('ring', 4)]\nf = lambda: (slem, Algorithm, a[0].beta)")
    before = hashes_of(script.f).code
    script.slem = script.slem.__wrapped__
    for moved in (script.slem, script.Algorithm, type(script.a[0])):
        monkeypatch.setattr(moved, "__module__", "topokit")
    vars(script.a[0]).update(new_metric=1, _new_cache={})
    assert hashes_of(script.f).code == before


def test_a_start_time_is_named_and_the_advice_works(cell, tmp_path):
    reading = MINE.replace("11", "0 * int({})") + "named = dict(algorithm=Mine)"
    cell("t0 = 1790000000.25\n" + reading.format("t0"))
    train_in(cell)
    cell("t0 += 1")
    with pytest.raises(InputError, match=r"algorithm \(t0\) changed .* if it is a time, take it inside the code"):
        train_in(cell, 2)
    shutil.rmtree(tmp_path / "run")
    in_init = reading.format("self.t0").replace(":\n", ":\n def __init__(self): self.t0 = time.time()\n", 1)
    cell(f"import time\n{in_init}")
    train_in(cell)
    assert "resuming" in train_in(cell, 2)


def test_variables_that_a_run_changes_do_not_count_as_edits(cell):
    code = (
        "state = dict(a=11, calls=0)\ndef f(model):\n state['calls'] += 1\n return dict(state)\nparts['evaluate'] = f"
    )
    cell(code)
    train_in(cell)
    assert "resuming" in train_in(cell, 2)
    cell(code)
    assert "resuming" in train_in(cell, 3)
    cell("state['a'] = 12")
    with pytest.raises(InputError, match=r"evaluate \(state\['a'\]\) changed"):
        train_in(cell, 3)


def test_a_function_may_read_the_trainer(cell):
    code = """
config = TrainConfig(steps=1, problem="quadratic", out="run")
evaluate = lambda model: {"first": float(trainer.nodes.parameters[0][0, 0])}
trainer = topokit_trainer.Trainer(topokit.design("ring", 2), config, evaluate=evaluate)
begun = trainer.progress.step
trainer.run()
"""
    assert [cell(code).begun for _ in range(3)] == [0, 1, 1]


def test_a_run_that_saved_nothing_starts_again_after_a_fix(cell):
    cell(RUNS["algorithm"].replace("11", "1 / 0"))
    with pytest.raises(ZeroDivisionError):
        train_in(cell)
    cell(RUNS["algorithm"])
    assert "step      1" in train_in(cell)


def test_a_sweep_reuses_runs_until_the_code_is_edited(cell):
    code = """
built = []
def make():
    class Local(Algorithm):
        def __init__(self): built.append(11)
        def step(self, nodes, step): nodes.mix(step)
    return Local
steps = []
options = dict(nodes=2, steps=1, problem="quadratic", out="runs", on_step=steps.append)
topokit_trainer.sweep("ring", algorithm=["dsgd", make()], seed=[0, 1], **options)
"""
    assert [len(cell(code).steps) for _ in range(2)] == [4, 0]
    assert len(cell(code.replace("11", "12")).steps) == 2


@pytest.mark.parametrize(("folder", "expected"), [("/apps/lib/site-packages", True), ("/home/ada/project", False)])
def test_packages_of_another_environment_are_not_the_users_code(folder, expected):
    assert is_library({"__name__": "layers", "__file__": f"{folder}/layers.py"}) is expected


@pytest.mark.parametrize("statement", ["import late.first", "from late import first", "from .first import x"])
def test_an_import_inside_a_function_reaches_what_that_file_imports(cell, monkeypatch, tmp_path, statement):
    package = tmp_path / "late"
    package.mkdir()
    files = {"__init__": "", "first": "import json\nfrom . import second", "second": "import late.first", "other": ""}
    for name, text in files.items():
        (package / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    loss = cell(f"__package__ = 'late'\ndef f(): {statement}").f
    stored = hashes_of(loss)
    (package / "other.py").write_text("x = 1")
    assert not changes(hashes_of(loss), stored)
    (package / "second.py").write_text("x = (")
    assert changes(hashes_of(loss), stored) == ["loss (the file of late.second)"]
    assert "late" not in sys.modules
