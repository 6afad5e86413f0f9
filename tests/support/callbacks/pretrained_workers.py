"""What ranks do in the tests of models whose checkpoints a trainer does not load whole."""

import shutil
import warnings
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

LOADED = ["transformers.trainer", "peft", "lightning.pytorch"]
STEPS = 4
SAVED_STEP = 3  # inside a round, so that the ranks differ
SIZES = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}


def vit():
    import transformers

    return transformers.ViTForImageClassification(transformers.ViTConfig(image_size=8, patch_size=4, **SIZES))


def vit_with_arguments():
    """Return a model that ``from_pretrained`` cannot create."""
    import transformers

    class ViTForImageClassification(transformers.ViTForImageClassification):
        def __init__(self, config, scale):
            super().__init__(config)

    # With another module, its weights would keep their names.
    ViTForImageClassification.__module__ = transformers.ViTForImageClassification.__module__
    return ViTForImageClassification(vit().config, 2)


def mixtral():
    import transformers

    config = transformers.MixtralConfig(vocab_size=20, num_key_value_heads=2, num_local_experts=2, **SIZES)
    return transformers.MixtralForCausalLM(config)


def llama():
    import transformers

    return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=20, tie_word_embeddings=True, **SIZES))


def p_tuning():
    import peft

    config = peft.PromptEncoderConfig(task_type="CAUSAL_LM", num_virtual_tokens=2, encoder_hidden_size=8)
    return peft.get_peft_model(llama(), config)


def lora_and_norm():
    import peft

    model = peft.get_peft_model(llama(), peft.LoraConfig(r=2, target_modules=["q_proj"]))
    model.base_model.model.model.norm.requires_grad_(True)  # which peft does not save
    return model


MODELS = [vit, vit_with_arguments, mixtral, llama, p_tuning, lora_and_norm]


def samples_for(model):
    generator = torch.Generator().manual_seed(1)
    if model.main_input_name == "pixel_values":
        return [{"pixel_values": torch.randn(3, 8, 8, generator=generator), "labels": i % 2} for i in range(32)]
    return [{"input_ids": row, "labels": row} for row in torch.randint(20, (32, 6), generator=generator)]


def trained_weights(model):
    return {name: x.detach().numpy().copy() for name, x in model.named_parameters() if x.requires_grad}


def fit(make, folder, checkpoint=None, options=None, *, learns=True, **settings):
    """Train with the Trainer. Return the weights before the first step and at the end, and topokit's warnings."""
    import transformers

    from topokit_trainer.callbacks.hugging_face import GossipCallback

    transformers.set_seed(0)
    model = make()
    found = {"initial": trained_weights(model)}

    class Observer(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, *_, optimizer, **__):
            found.setdefault("first", trained_weights(model))
            for group in optimizer.param_groups:
                group["lr"] *= learns

    usual = {"max_steps": STEPS, "save_steps": SAVED_STEP, "learning_rate": 0.01, "per_device_train_batch_size": 2}
    quiet = {"use_cpu": True, "report_to": [], "disable_tqdm": True}
    arguments = transformers.TrainingArguments(str(folder), **usual | quiet | settings)
    data = samples_for(model)
    trainer = transformers.Trainer(model, arguments, train_dataset=data, eval_dataset=data[:4], callbacks=[Observer()])
    trainer.add_callback(GossipCallback(trainer, "ring", **{"every": 2} | (options or {})))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.train(resume_from_checkpoint=checkpoint and str(checkpoint))
    if dist.is_initialized():
        dist.barrier()  # until rank 0 has written
    told = [str(each.message) for each in caught if each.category is RuntimeWarning]
    return found | {"last": trained_weights(model), "warnings": told}


def edited_copy(checkpoint, name, change):
    """Return a copy of a checkpoint, whose model's file has the result of `change` for its tensors."""
    from safetensors.torch import load, save_file

    copy = checkpoint.with_name(name)
    if dist.get_rank() == 0:
        shutil.copytree(checkpoint, copy)
        (file,) = copy.glob("*.safetensors")
        save_file(change(load(file.read_bytes())), file, metadata={"format": "pt"})
    dist.barrier()
    return copy


def resume_with_transformers(folder):
    found = {}
    for make in MODELS:
        here = folder / make.__name__
        saved = here / f"checkpoint-{SAVED_STEP}"
        runs = found[make.__name__] = {"whole": fit(make, here)}
        runs["average"] = fit(make, here / "short", max_steps=SAVED_STEP, lr_scheduler_type="constant")
        resume = partial(fit, make, here / "resumed")
        runs["resumed"] = resume(saved)
        short = here / "short" / saved.name
        runs["own"] = resume(short)
        runs["other settings"] = resume(short, {"outer": "diloco"}, learns=False, save_strategy="no")
        halved = edited_copy(short, "halved", lambda state: {name: x / 2 for name, x in state.items()})
        runs["replaced"] = resume(halved)
    headless = edited_copy(
        folder / "vit/short" / saved.name,
        "headless",
        lambda state: {name: x for name, x in state.items() if "classifier" not in name},
    )
    found["vit"]["without head"] = fit(vit, folder / "headless", headless)
    # The checkpoint with the highest loss is an early one.
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    found["vit"]["best"] = fit(vit, folder / "best", eval_strategy="steps", eval_steps=1, save_steps=1, **best)
    return found


def train_four_bit_layers(folder):
    """Return the weights after runs with evaluations, as on processors with and without AVX512-BF16."""
    import bitsandbytes

    def make(*, converts):
        model = llama()
        layer = bitsandbytes.nn.Linear4bit(64, 64, bias=False, quant_type="nf4").to("cpu")
        layer.support_avx512bf16_for_cpu = converts
        model.model.norm = nn.Sequential(nn.Linear(16, 64), layer, nn.Linear(64, 16))
        layers.append(layer)
        return model

    layers = []
    settings = {"eval_strategy": "steps", "eval_steps": 1, "save_strategy": "no"}
    runs = [fit(partial(make, converts=converts), folder, **settings)["last"] for converts in (True, False)]
    return runs, [layer.support_avx512bf16_for_cpu for layer in layers]


def resume_alone(folder):
    saved = Path("short", f"checkpoint-{SAVED_STEP}")
    found = {}
    for make in (vit, p_tuning):
        here = folder / make.__name__
        runs = found[make.__name__] = {"from two ranks": fit(make, here / "one", here / saved)}
        runs["whole"] = fit(make, here / "alone")
        runs["resumed"] = fit(make, here / "one", here / "alone" / saved.name)
    return found


def resume_with_lightning(folder):
    """Train a module with tied weights, whose checkpoints omit a trained layer."""
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    from topokit_trainer.callbacks.lightning import GossipCallback

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 1))
            self.layers[1].weight = self.layers[0].weight
            self.strict_loading = False

        def training_step(self, batch):
            return self.layers(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), lr=0.01)

        def on_save_checkpoint(self, checkpoint):
            del checkpoint["state_dict"]["layers.2.weight"]

    def run(name, checkpoint=None):
        torch.manual_seed(0)
        module = Module()
        loader = torch.utils.data.DataLoader(torch.randn(4 * SAVED_STEP, 4), batch_size=2)
        callbacks = [GossipCallback("ring", every=2), ModelCheckpoint(folder / name, "{epoch}", save_top_k=-1)]
        quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        trainer = Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=2, callbacks=callbacks, **quiet)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            trainer.fit(module, loader, ckpt_path=checkpoint)
        told = [str(each.message) for each in caught if each.category is RuntimeWarning]
        return {"last": trained_weights(module), "warnings": told}

    return {"whole": run("whole"), "resumed": run("resumed", folder / "whole/epoch=0.ckpt")}


def weights_of_saved_vit(folder):
    import transformers

    return trained_weights(transformers.ViTForImageClassification.from_pretrained(folder))
