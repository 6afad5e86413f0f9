"""Complete the model that Hugging Face's Trainer loads from a checkpoint.

``save_pretrained`` stores some weights of ViT, DINOv2, Mixtral and others under older names, or in another layout. The
Trainer skips those when it resumes or loads its best checkpoint. Only ``from_pretrained`` converts them back.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from copy import deepcopy
from functools import reduce
from hashlib import sha256
from importlib.metadata import version
from pathlib import Path
from typing import Any

import torch
from packaging.version import Version
from torch import Tensor, nn
from transformers import PreTrainedModel, Trainer

from topokit_trainer.callbacks import private_names
from topokit_trainer.callbacks.driver import is_first_rank
from topokit_trainer.callbacks.loaded_model import WHOLE_MODEL, LoadedModel, WriteWatcher, list_tensors
from topokit_trainer.callbacks.private_names import TRANSFORMERS
from topokit_trainer.common.messages import logger


class TrainerLoading:
    """Follows the Trainer's loads of a model, during one call of ``train``.

    Attributes
    ----------
    resumed : LoadedModel
        What was loaded from the checkpoint from which the Trainer resumes.
    """

    def __init__(self, trainer: Trainer, patches: ExitStack) -> None:
        self._trainer = trainer
        self.resumed = WHOLE_MODEL
        TRANSFORMERS.wrap(patches, trainer, private_names.LOAD_MODEL, self._load_to_resume)
        TRANSFORMERS.wrap(patches, trainer, private_names.LOAD_BEST_MODEL, self._load_best)

    def _load_to_resume(self, load: Callable[..., None], folder: str, *arguments: Any, **keywords: Any) -> None:
        model = self._trainer.model
        watcher = WriteWatcher(model)
        load(folder, *arguments, **keywords)
        has_read_all = self._load_skipped(Path(folder), watcher)
        omits_weights = hasattr(model, "peft_config") or bool(getattr(model, "_keys_to_ignore_on_save", None))
        missing = set(watcher.unwritten())
        # For P-tuning, peft saves only the output of the prompt encoder, and loads it into the encoder's first layer.
        encoder = _prompt_encoder_names(model)
        if missing & encoder:
            missing |= encoder
        self.resumed = LoadedModel(missing, omits_weights or not has_read_all, hash_of_prompt(model, Path(folder)))

    def _load_best(self, load: Callable[[], None]) -> None:
        watcher = WriteWatcher(self._trainer.model)
        load()
        self._load_skipped(Path(self._trainer.state.best_model_checkpoint), watcher)

    @torch.no_grad()
    def _load_skipped(self, folder: Path, watcher: WriteWatcher) -> bool:
        """Load the tensors that the Trainer has skipped with ``from_pretrained``. Return False if that fails."""
        model = self._trainer.accelerator.unwrap_model(self._trainer.model, keep_torch_compile=False)
        if not isinstance(model, PreTrainedModel) or not (folder / "config.json").exists():  # as for an adapter
            return True
        unwritten = set(watcher.unwritten().values())
        named = (*model.named_parameters(), *model.named_buffers())
        skipped = {name: tensor for name, tensor in named if tensor in unwritten}
        if not skipped:
            return True
        dtype = reduce(torch.promote_types, [x.dtype for x in skipped.values() if x.is_floating_point()], model.dtype)
        try:
            stored = _read_pretrained(model, folder, dtype)
        except Exception as error:  # a user's subclass may need more arguments, and can raise anything
            _tell(f"the Trainer has not loaded {list_tensors(skipped)}, and from_pretrained has failed: {error}")
            return False
        found = [name for name, tensor in skipped.items() if name in stored and stored[name].shape == tensor.shape]
        for name in found:
            skipped[name].copy_(stored[name])
        if found:
            _tell(f"loaded {len(found)} tensors that the Trainer has reported as missing from {folder}")
        return True


def hash_of_prompt(model: nn.Module, folder: Path) -> str | None:
    """Return the hash of the adapter's files in a checkpoint, or None if the model has no prompt encoder."""
    if not _prompt_encoder_names(model):
        return None
    files = sorted(folder.rglob("adapter_model.*"))
    return sha256(b"".join(file.read_bytes() for file in files)).hexdigest()


def _prompt_encoder_names(model: nn.Module) -> set[str]:
    if not hasattr(model, "peft_config"):
        return set()
    return {name for name, _ in model.named_parameters() if "prompt_encoder" in name.split(".")}


def _read_pretrained(model: PreTrainedModel, folder: Path, dtype: torch.dtype) -> dict[str, Tensor]:
    """Return the tensors that are stored in `folder`, with the names and shapes that they have in `model`."""
    dtype_keyword = "dtype" if Version(version(TRANSFORMERS.name)) >= Version("4.56") else "torch_dtype"
    options = {"config": deepcopy(model.config), "local_files_only": True, dtype_keyword: dtype}
    with torch.random.fork_rng(devices=[]):  # tensors that the folder lacks are initialized at random
        copy, report = type(model).from_pretrained(folder, output_loading_info=True, **options)
    return {name: tensor for name, tensor in copy.state_dict().items() if name not in report["missing_keys"]}


def _tell(message: str) -> None:
    if is_first_rank():
        logger.info(f"GossipCallback: {message}")
