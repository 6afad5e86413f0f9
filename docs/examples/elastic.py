"""One site of an elastic run.

Start it with `python elastic.py`. To use DDP inside the site, run `torchrun --nproc-per-node 2 elastic.py` instead.
"""

import os
import sys

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from topokit_trainer.elastic import ElasticMixer
from torch import nn
from torch.nn import functional as F

STEPS = int(sys.argv[1]) if len(sys.argv) > 1 else 100_000
device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":  # under torchrun, each process takes another GPU
    torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", 0)) % torch.cuda.device_count())

images, labels = load_digits(return_X_y=True)
x, y = torch.tensor(images / 16, dtype=torch.float32, device=device), torch.tensor(labels, device=device)

torch.manual_seed(0)
model = forward = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Dropout(0.1), nn.Linear(128, 10)).to(device)
if "RANK" in os.environ:
    dist.init_process_group("gloo")
    forward = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)

mixer = ElasticMixer(model, "tree-packing", state=[optimizer, scheduler], every=500, seconds=1, log="run")
with mixer:
    for batch in mixer.batches(1400, 32, steps=STEPS):
        optimizer.zero_grad()
        loss = F.cross_entropy(forward(x[batch]), y[batch])
        loss.backward()
        optimizer.step()
        scheduler.step()
        mixer.report(loss=loss)
        mixer.mix()
    with mixer.averaged(), torch.no_grad():
        print(f"{mixer.site}: accuracy {(model.eval()(x[1400:]).argmax(1) == y[1400:]).float().mean():.3f}")
    mixer.save_average(f"{mixer.site}.pt")
if dist.is_initialized():
    dist.destroy_process_group()
