"""Train a denoiser in a plain Accelerate loop, on fixed ranks or as a site of an elastic run.

pip install accelerate
torchrun --nproc-per-node 2 accelerate_loop.py           # two ranks gossip
TOPOKIT_INVITE=... python accelerate_loop.py --sites 2   # one of two sites, which may also use torchrun
"""

import argparse
import math
from pathlib import Path

import torch
from accelerate import Accelerator
from accelerate.utils import DataLoaderConfiguration, ProjectConfiguration, set_seed
from sklearn.datasets import load_digits
from topokit_trainer import ElasticMixer, GossipMixer
from torch import nn
from torch.utils.data import DataLoader

parser = argparse.ArgumentParser()
parser.add_argument("--sites", type=int, help="join an elastic run that begins with this many sites")
parser.add_argument("--output-dir", type=Path, default="denoiser")
parser.add_argument("--max-train-steps", type=int, default=600)
parser.add_argument("--checkpointing-steps", type=int, default=200)
parser.add_argument("--resume-from-checkpoint", type=Path)
parser.add_argument("--save-on-each-node", action="store_true", help="needed to resume if hosts share no folder")
parser.add_argument("--gradient-accumulation-steps", type=int, default=2)
parser.add_argument("--mixed-precision", choices=["no", "fp16", "bf16"], default="bf16")
parser.add_argument("--every", type=int, default=30)
args = parser.parse_args()

accelerator = Accelerator(
    cpu=not torch.cuda.is_available(),
    mixed_precision=args.mixed_precision,
    gradient_accumulation_steps=args.gradient_accumulation_steps,
    dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True, data_seed=0),
    project_config=ProjectConfiguration(save_on_each_node=args.save_on_each_node),
)
set_seed(0, device_specific=True)  # each rank draws its own noise
images = torch.tensor(load_digits().data[:1792] / 16, dtype=torch.float32)
# With a generator of its own, the DataLoader does not change the noise of a resumed run.
loader = DataLoader(images, batch_size=32, shuffle=True, generator=torch.Generator())
model = nn.Sequential(nn.Linear(64, 128), nn.SiLU(), nn.Linear(128, 64))
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
# A prepared scheduler steps once for each process.
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.max_train_steps * accelerator.num_processes)
options = {"every": args.every, "outer": "auto", "compressor": "int:4"}


def train_on(batch, mixer):
    """Train on one batch, and return whether it has completed an optimizer step."""
    with accelerator.accumulate(model):
        noise = torch.randn_like(batch)
        loss = nn.functional.mse_loss(model(batch + 0.5 * noise), noise)
        accelerator.backward(loss)
        if accelerator.sync_gradients:
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    if accelerator.sync_gradients:  # also if fp16 has skipped the step, because the peers are waiting
        mixer.mix()
    return accelerator.sync_gradients


def save_final_model(mixer):
    """Save the mean of all models. All ranks call this."""
    with mixer.averaged():
        accelerator.save_model(accelerator.unwrap_model(model), args.output_dir)


def train_on_fixed_ranks():
    """Gossip between the ranks of this launch."""
    mixer = GossipMixer(model, "tree-packing", **options)
    # These differ between ranks, and save_state() writes only those of the main process.
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "mixer": mixer}
    if accelerator.scaler is not None:
        parts["scaler"] = accelerator.scaler
    own_file = f"rank-{accelerator.process_index}.pt"

    step = 0
    if args.resume_from_checkpoint:
        accelerator.load_state(args.resume_from_checkpoint)
        saved = torch.load(args.resume_from_checkpoint / own_file)
        for name, part in parts.items():
            part.load_state_dict(saved[name])
        step = int(args.resume_from_checkpoint.name.removeprefix("checkpoint-"))

    steps_per_epoch = math.ceil(len(loader) / args.gradient_accumulation_steps)
    while step < args.max_train_steps:
        epoch, done = divmod(step, steps_per_epoch)
        batches = accelerator.skip_first_batches(loader, done * args.gradient_accumulation_steps)
        batches.set_epoch(epoch)
        for batch in batches:
            if not train_on(batch, mixer):
                continue
            step += 1
            if step % args.checkpointing_steps == 0:  # on all ranks, not only in the main process
                folder = args.output_dir / f"checkpoint-{step}"
                accelerator.save_state(folder)
                torch.save({name: part.state_dict() for name, part in parts.items()}, folder / own_file)
            if step == args.max_train_steps:
                break
    save_final_model(mixer)


def train_as_site():
    """Join an elastic run. The ranks of this launch form one site."""
    mixer = ElasticMixer(model, "tree-packing", state=[optimizer, scheduler], min_sites=args.sites, **options)
    accelerator.register_for_checkpointing(mixer)
    if args.resume_from_checkpoint:
        accelerator.load_state(args.resume_from_checkpoint)

    with mixer:
        for batch in mixer.loader(loader, steps=args.max_train_steps, accumulation=args.gradient_accumulation_steps):
            if train_on(batch.to(accelerator.device), mixer) and mixer.step % args.checkpointing_steps == 0:
                accelerator.save_state(args.output_dir / f"checkpoint-{mixer.step}")  # on all ranks
        save_final_model(mixer)


if args.sites:
    # The ranks of a site use DDP. The mixer divides the data, so the DataLoader is not prepared.
    model, optimizer, scheduler = accelerator.prepare(model, optimizer, scheduler)
    train_as_site()
else:
    # evaluation_mode=True omits only DDP. The model still trains, in mixed precision.
    model = accelerator.prepare_model(model, evaluation_mode=True)
    optimizer, scheduler, loader = accelerator.prepare(optimizer, scheduler, loader)
    train_on_fixed_ranks()
accelerator.end_training()
