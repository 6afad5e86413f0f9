"""Link each page of docs/api/ to the files that hold its docstrings: ``python docs/generate_api.py``.

In a clone, these pages hold only the directives of mkdocstrings. The site shows the docstrings, and omits the links.
"""

import inspect
import re
from pathlib import Path
from pkgutil import resolve_name

ROOT = Path(__file__).resolve().parents[1]
PAGES = sorted((ROOT / "docs" / "api").glob("*.md"))
INTRODUCTION = "`make docs` builds this page from these docstrings: "
DIRECTIVE = re.compile(r"^::: (\S+)\n((?: .*\n)*)", re.MULTILINE)


def documented_objects(path: str, options: str) -> dict[str, object]:
    """Return the classes and functions that a directive shows, by their names."""
    target = resolve_name(path)
    if not inspect.ismodule(target):
        name = path if "show_root_full_path" in options else path.rpartition(".")[2]
        return {name: target}
    if members := re.search(r"members: \[(.*)\]", options):
        names = members[1].split(", ")
    elif hasattr(target, "__all__"):
        names = target.__all__
    else:
        names = [name for name, value in vars(target).items() if inspect.getmodule(value) is target]
    objects = {name: inspect.unwrap(getattr(target, name)) for name in names if not name.startswith("_")}
    return {name: value for name, value in objects.items() if inspect.isclass(value) or inspect.isfunction(value)}


def with_links(page: str) -> str:
    """Return the text of a page with a current paragraph of links before its first directive."""
    objects: dict[str, object] = {}
    for path, options in DIRECTIVE.findall(page):
        objects |= documented_objects(path, options)
    links = []
    for name in sorted(objects, key=str.lower):
        file = Path(inspect.getsourcefile(objects[name])).resolve().relative_to(ROOT)
        links.append(f"[`{name}`](../../{file.as_posix()})")
    page = re.sub(f"{INTRODUCTION}.*\n\n", "", page)
    return page.replace("::: ", f"{INTRODUCTION}{', '.join(links)}.\n\n::: ", 1)


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(with_links(page.read_text(encoding="utf-8")), encoding="utf-8")
