"""Datasets that open a file at their first sample, so that each worker gets a handle of its own."""

import zipfile

import numpy as np
from torch.utils.data import get_worker_info

from support.cases.own_models import SIZE, X, Y

KINDS = ("binary", "zip", "memory map", "HDF5")


def _hdf5(path, mode="r"):
    import h5py

    return h5py.File(path, mode)


class OnFile:
    """The samples of `PAIRS`. Unless it `is_lazy`, it needs `open_in_worker`."""

    def __init__(self, kind, folder, is_lazy=True):
        self.kind = kind
        self.path = folder / "samples"
        self.is_lazy = is_lazy
        self.file = None
        if kind == "zip":
            with zipfile.ZipFile(self.path, "w") as archive:
                for index, row in enumerate(X.numpy()):
                    archive.writestr(str(index), row.tobytes())
        elif kind == "HDF5":
            with _hdf5(self.path, "w") as file:
                file.create_dataset("x", data=X.numpy(), compression="gzip")
        else:
            X.numpy().tofile(self.path)

    def open(self):
        self.file = {
            "binary": lambda: self.path.open("rb", buffering=0),
            "zip": lambda: zipfile.ZipFile(self.path),
            "memory map": lambda: np.memmap(self.path, np.float32, "r", shape=tuple(X.shape)),
            "HDF5": lambda: _hdf5(self.path)["x"],
        }[self.kind]()

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        if self.file is None and self.is_lazy:
            self.open()
        if self.kind == "binary":
            self.file.seek(index * X[0].nbytes)
            row = self.file.read(X[0].nbytes)
        else:
            row = self.file.read(str(index)) if self.kind == "zip" else self.file[index].tobytes()
        return np.frombuffer(row, np.float32).copy(), Y[index]


def open_in_worker(_):
    get_worker_info().dataset.open()
