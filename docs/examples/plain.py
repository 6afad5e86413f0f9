"""Train a small network on scikit-learn's digits, print its test accuracy, and save it as model.pt."""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils import data

device = "cuda" if torch.cuda.is_available() else "cpu"

torch.manual_seed(0)
digits = load_digits()
images = torch.tensor(digits.data / 16, dtype=torch.float32, device=device)
labels = torch.tensor(digits.target, device=device)
train, test = data.random_split(data.TensorDataset(images, labels), [0.8, 0.2])

model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

for epoch in range(20):
    sampler = data.RandomSampler(train)
    for x, y in data.DataLoader(train, batch_size=32, sampler=sampler):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()

model.eval()
correct = 0
with torch.no_grad():
    for x, y in data.DataLoader(test, batch_size=256):
        correct += int((model(x).argmax(dim=1) == y).sum())
print(f"accuracy {correct / len(test):.3f}")
torch.save(model.state_dict(), "model.pt")
