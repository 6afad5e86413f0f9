"""Train a small GPT on text files, and generate a sample of text.

With several ranks, it uses outer steps with 4-bit messages, or DDP if you pass --ddp:

    python language_model.py FOLDER
    torchrun --nproc-per-node 4 language_model.py FOLDER [--ddp]
"""

import argparse
import math
import os
import time
from pathlib import Path

import torch
from topokit_trainer.gossip import GossipMixer, init_process_group
from torch import nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel

CONTEXT, WIDTH, HEADS, LAYERS, BATCH, LR = 64, 96, 4, 2, 16, 2e-3


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norms = nn.ModuleList([nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)])
        self.qkv, self.out = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))

    def forward(self, x):
        heads = self.qkv(self.norms[0](x)).unflatten(-1, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(*heads, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(self.norms[1](x))


class GPT(nn.Module):
    def __init__(self, vocabulary):
        super().__init__()
        self.tokens, self.places = nn.Embedding(vocabulary, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, vocabulary))

    def forward(self, x):
        return self.head(self.blocks(self.tokens(x) + self.places.weight[: x.shape[1]]))


def batch_of(text, size, generator):
    """Return random windows of the text as inputs, and the same windows shifted by one character as targets."""
    starts = torch.randint(len(text) - CONTEXT, (size, 1), generator=generator)
    pieces = text[starts + torch.arange(CONTEXT + 1)]
    return pieces[:, :-1], pieces[:, 1:]


def loss_of(model, x, y):
    return F.cross_entropy(model(x).flatten(0, 1), y.flatten())


@torch.no_grad()
def evaluate(model, text):
    return sum(float(loss_of(model, *batch_of(text, 128, torch.Generator().manual_seed(k)))) for k in range(4)) / 4


@torch.no_grad()
def write(model, start, length):
    x = start[None]
    for _ in range(length):
        chances = F.softmax(model(x[:, -CONTEXT:])[0, -1] / 0.8, dim=0)
        x = torch.cat([x, torch.multinomial(chances, 1)[None]], dim=1)
    return x[0]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path, help="folder with .txt or .md files")
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--every", type=int, default=30, help="local steps between two outer steps")
    parser.add_argument("--ddp", action="store_true", help="use DDP instead of outer steps")
    options = parser.parse_args()

    init_process_group()  # also chooses this rank's GPU
    device = "cuda" if torch.cuda.is_available() else "cpu"

    files = sorted(path for path in options.folder.rglob("*") if path.suffix in (".txt", ".md"))
    if not files:
        parser.error(f"{options.folder} holds no .txt or .md files")
    text = "\n".join(path.read_text(encoding="utf-8") for path in files)
    characters = sorted(set(text))
    numbers = {character: number for number, character in enumerate(characters)}
    tokens = torch.tensor([numbers[character] for character in text], device=device)
    train, test = tokens[: len(tokens) * 9 // 10], tokens[len(tokens) * 9 // 10 :]

    torch.manual_seed(0)
    model = GPT(len(characters)).to(device)
    rank, ranks = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
    if options.ddp:
        step_model = DistributedDataParallel(model) if ranks > 1 else model
    else:
        step_model = model
        mixer = GossipMixer(model, "tree-packing", every=options.every, outer="auto", compressor="int:4")
    optimizer = torch.optim.AdamW(model.parameters(), lr=LR, betas=(0.9, 0.95), weight_decay=0.1)
    warm_up = max(options.steps // 20, 1)

    def rate(step):  # linear warm-up, then cosine decay to a tenth
        return min((step + 1) / warm_up, 0.55 + 0.45 * math.cos(math.pi * step / options.steps))

    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate)
    size = sum(p.nbytes for p in model.parameters())
    sent, began, draws = 0, time.perf_counter(), torch.Generator().manual_seed(rank)

    for step in range(1, options.steps + 1):
        optimizer.zero_grad()
        loss_of(step_model, *batch_of(train, BATCH, draws)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        # DDP does not report its traffic, so count the bytes of a ring all-reduce.
        sent += 2 * (ranks - 1) / ranks * size if options.ddp else mixer.mix().bytes_sent
        if step % (2 * options.every) == 0 or step == options.steps:
            if options.ddp:
                loss = evaluate(model, test)
            else:
                with mixer.averaged():
                    loss = evaluate(model, test)
            if rank == 0:
                print(f"step {step}  loss {loss:.3f}  {time.perf_counter() - began:.0f} s  sent {sent / 1e6:.1f} MB")

    if not options.ddp:
        model.load_state_dict(mixer.average_state_dict())
    if rank == 0:
        print("".join(characters[k] for k in write(model, test[:CONTEXT], 300)[CONTEXT:]))


if __name__ == "__main__":
    main()
