"""The ways to resume the runs of `flattened`."""

import warnings

import torch
import torch.distributed.checkpoint as dcp

from topokit.errors import InputError
from topokit_trainer.compat.flattened import read_state

from support.released.flattened import Run, in_one_process


def resumed(name, folder, how=(), changes=()):
    """Return the result, or the message of the error; and the warnings."""
    run = Run(name, **dict(changes))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            if "converts" in how:
                run.parts.pop("mixer").load_state_dict(read_state(folder / name, f"{run.key}.mixer"))
            planner = dcp.DefaultLoadPlanner(allow_partial_load="partial" in how)
            dcp.load({run.key: run}, checkpoint_id=folder / name, planner=planner)
            result = run.result()
        except (InputError, dcp.CheckpointException) as error:
            result = str(error)
    return result, [str(each.message) for each in caught if "state" in str(each.message)]


def saved_and_resumed(name, folder):
    """Return the results of an uninterrupted and a resumed run, and the keys of the file and of a new run."""
    run = Run(name)
    new = dcp.DefaultLoadPlanner()
    new.set_up_planner({run.key: run.state_dict()})
    expected = run.save(folder / name).result()
    stored = dcp.FileSystemReader(folder / name).read_metadata().state_dict_metadata
    return expected, resumed(name, folder), ({key for key in stored if key.startswith(run.key)}, set(new.state_dict))


def flatten_and_convert(file, key=None):
    """Replace a state in a file of torch.save by what it would be after torch.distributed.checkpoint had saved it."""
    saved = torch.load(file, weights_only=True)
    with in_one_process():
        dcp.save({"mixer": saved[key] if key else saved}, checkpoint_id=file.with_suffix(".dcp"))
    state = read_state(file.with_suffix(".dcp"), "mixer")
    torch.save(saved | {key: state} if key else state, file)
