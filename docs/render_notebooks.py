"""Run the notebooks of docs/examples, and write them as pages with their figures: ``python docs/render_notebooks.py``.

Run this script after you change a notebook. ``make docs`` does not, because the results depend on the processor.
"""

import os
import re
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import nbformat
from nbclient import NotebookClient
from nbconvert import MarkdownExporter

EXAMPLES = Path(__file__).parent / "examples"
PAGES = Path(__file__).parent / "notebooks"


def executed(path: Path) -> nbformat.NotebookNode:
    """Run a notebook in a copy of its folder, and return it with its outputs."""
    notebook = nbformat.read(path, as_version=4)
    with TemporaryDirectory() as folder:
        shutil.copytree(path.parent, folder, dirs_exist_ok=True)
        NotebookClient(notebook, resources={"metadata": {"path": folder}}).execute()
    for cell in notebook.cells:
        if cell.source.startswith("!"):  # the output has the escape codes of a terminal
            cell.outputs = []
    return notebook


def render(path: Path) -> None:
    """Write the page of a notebook, and its figures."""
    notebook = executed(path)
    notebook.cells[0].source += f"\n\nThis page is generated from [`{path.name}`](../examples/{path.name})."
    text, resources = MarkdownExporter().from_notebook_node(notebook, {"unique_key": path.stem})
    for stale in PAGES.glob(f"{path.stem}_*.png"):
        stale.unlink()
    for name, picture in resources["outputs"].items():
        (PAGES / name).write_bytes(picture)
    text = re.sub(r"\n\s*\n", "\n\n", text).replace("![png]", "![The figure that this cell returns]")
    (PAGES / f"{path.stem}.md").write_text(text.rstrip() + "\n", encoding="utf-8")


if __name__ == "__main__":
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"  # for `!topokit`
    PAGES.mkdir(exist_ok=True)
    for notebook_path in sorted(EXAMPLES.glob("*.ipynb")):
        render(notebook_path)
