"""Fine-tune two models from Hugging Face, as a user's script does: ``python SCRIPT JOB FOLDER``.

The jobs that train save what an unbroken run and a resumed one have computed. Those that load import no topokit.
"""

import sys
import warnings
from pathlib import Path

import torch
import transformers

DINOV2 = "facebook/dinov2-small"
DISTILGPT2 = "distilbert/distilgpt2"
STEPS = 4
STOP = 3  # inside a round of two steps
SENTENCES = [
    f"Node {i} averages its model with node {(i + 1) % 16}, and then takes another step on its own data."
    for i in range(16)
]


def images():
    pixels = torch.randn(16, 3, 56, 56, generator=torch.Generator().manual_seed(0))
    return [{"pixel_values": image, "labels": i % 2} for i, image in enumerate(pixels)]


def texts():
    tokenizer = transformers.AutoTokenizer.from_pretrained(DISTILGPT2)
    rows = torch.tensor(tokenizer(SENTENCES, truncation=True, max_length=16)["input_ids"])
    return [{"input_ids": row, "labels": row} for row in rows]


@torch.no_grad()
def outcome(model, sample):
    inputs = {name: x[None] for name, x in sample.items() if name != "labels"}
    return {"weights": dict(model.state_dict()), "logits": model.eval()(**inputs).logits}


def download(_):
    for name in (DINOV2, DISTILGPT2):
        transformers.AutoModel.from_pretrained(name)
    texts()


def train_dinov2(folder):
    from topokit_trainer.callbacks.hugging_face import GossipCallback

    class Stop(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == STOP

    def run(name, callbacks=(), resume=None):
        transformers.set_seed(0)
        model = transformers.AutoModelForImageClassification.from_pretrained(DINOV2, num_labels=2)
        arguments = transformers.TrainingArguments(
            str(folder / name),
            max_steps=STEPS,
            save_steps=STOP,
            save_strategy="steps" if callbacks else "no",
            per_device_train_batch_size=2,
            use_cpu=True,
            report_to=[],
        )
        trainer = transformers.Trainer(model, arguments, train_dataset=images(), callbacks=list(callbacks))
        trainer.add_callback(GossipCallback(trainer, "ring", every=2))
        trainer.train(resume_from_checkpoint=resume)
        return trainer

    whole = run("whole")
    run("parts", [Stop()])
    torch.distributed.barrier()  # until rank 0 has written
    resumed = run("parts", resume=True)
    resumed.save_model(str(folder / "result"))
    if resumed.is_world_process_zero():
        for name, trainer in (("whole", whole), ("resumed", resumed)):
            torch.save(outcome(trainer.model, images()[0]), folder / f"{name}.pt")
    torch.distributed.barrier()


def load_dinov2(folder):
    model = transformers.AutoModelForImageClassification.from_pretrained(folder / "result")
    torch.save(outcome(model, images()[0]), folder / "loaded.pt")


def lora():
    import peft

    config = peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True)
    return peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(DISTILGPT2), config)


def train_distilgpt2(folder):
    from topokit_trainer import train

    data = texts()

    def run(name, steps):
        settings = {"optimizer": "adamw", "lr": 1e-3, "batch_size": 2, "steps": steps, "keep_checkpoints": 1}
        return train("ring", nodes=4, data=(data, data[:2]), model=lora, out=folder / name, **settings)

    whole = run("whole", STEPS)
    assert whole.final["loss"] < whole.metrics[0]["loss"]
    run("parts", STOP)
    resumed = run("parts", STEPS)
    resumed.model.save_pretrained(folder / "result")
    for name, result in (("whole", whole), ("resumed", resumed)):
        torch.save(outcome(result.model, data[0]), folder / f"{name}.pt")


def load_distilgpt2(folder):
    import peft

    model = peft.AutoPeftModelForCausalLM.from_pretrained(folder / "result")
    torch.save(outcome(model, texts()[0]), folder / "loaded.pt")


if __name__ == "__main__":
    warnings.simplefilter("error", RuntimeWarning)
    globals()[sys.argv[1]](Path(sys.argv[2]))
