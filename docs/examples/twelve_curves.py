from torch.optim.lr_scheduler import StepLR

from topokit_trainer import sweep

graphs = ["ring", "grid", "exponential", "od-equidyn", "complete"]
methods = {
    "D-SGD": {"schedule": ["ring", "one-peer-exponential", "base-3"]},
    "gradient tracking": {"schedule": graphs, "algorithm": "gradient-tracking"},
    "exact diffusion, ring": {"schedule": "ring", "algorithm": "exact-diffusion"},
    "RelaySGD, tree": {"schedule": "tree", "algorithm": "relay-sgd"},
    "DSGD-CECA": {"schedule": "ceca-2p"},
    "tree push-pull": {"schedule": "tree-push-pull"},
}
problem = "logistic:dimension=500,samples=200,batch=1,l2=0.01"
rate = {"lr": 0.7, "scheduler": lambda optimizer: StepLR(optimizer, 100, 0.4)}
runs = sweep(methods=methods, nodes=100, problem=problem, steps=800, **rate)
print(runs)
runs.plot("gradient_norm").savefig("twelve-curves.png")
