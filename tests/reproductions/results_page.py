"""What the commands of the training experiments have in common: options, runs, and the page that keeps the tables."""

import argparse
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from matplotlib.figure import Figure
from results_file import add_results_option
from training_runs import DOCS, FIGURES, RESULTS_FOLDER, Perform, Results, Run, Table, perform, perform_all

from topokit.errors import InputError
from topokit.pictures.style import figure_style, save_figure

PAGE = DOCS / "results.md"
RAW_PAGE = RESULTS_FOLDER / "README.md"
FOLDERS = {"MNIST": "folder that holds the files in MNIST format", "TEXT": "folder that holds text files"}


@dataclass(frozen=True)
class Reproduction:
    """An experiment: its runs, stage after stage, and what is drawn of them.

    target: the arguments of make that run it
    results: the file that stores the finished runs
    stages: gives lists of runs one after the other; a stage may read off the results what is to be run
    seeds: gives the seeds that have been run
    tables, figures: give tables (by name) and pictures (by file name) of the results for some seeds
    data: what the folder holds that the make target is given, MNIST or TEXT
    perform: does one run
    """

    target: str
    results: Path
    stages: Callable[[Results, Sequence[int]], Iterable[Sequence[Run]]]
    seeds: Callable[[Results], Sequence[int]]
    tables: Callable[[Results, Sequence[int]], Mapping[str, Table]]
    figures: Callable[[Results, Sequence[int]], Mapping[str, Figure]]
    data: str = "MNIST"
    perform: Perform = perform


def seeds_of(results: Results) -> list[int]:
    """Give the seeds that have been run."""
    return sorted({result.run["seed"] for result in results.found.values()})


def parser(experiment: Reproduction, text: str | None) -> argparse.ArgumentParser:
    """Give the options that all experiments have."""
    made = argparse.ArgumentParser(description=text, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument(f"--{experiment.data.lower()}", dest="folder", default="", help=FOLDERS[experiment.data])
    made.add_argument("--seeds", type=int, default=3, help="number of seeds, from 0 on (default: 3)")
    made.add_argument("--processes", type=int, default=2, help="runs at the same time (default: 2)")
    add_results_option(made, experiment.results)
    made.add_argument("--draw", action="store_true", help="run nothing, make tables and pictures of what there is")
    return made


def run(experiment: Reproduction, options: argparse.Namespace) -> int:
    """Do what is missing, tell the tables, and draw them into the documentation; give the exit status."""
    results = Results(options.results)
    failed: list[str] = []
    if not options.draw:
        try:
            folder = folder_of(options.folder, experiment.target, experiment.data)
        except InputError as error:
            print(f"error: {error}", file=sys.stderr)
            return 1
        for runs in experiment.stages(results, range(options.seeds)):
            failed += perform_all(
                runs, results, folder, options.processes, partial(print, flush=True), experiment.perform
            )
    seeds = experiment.seeds(results)
    made = experiment.tables(results, seeds)
    for name, table in made.items():
        print(f"\n{name}\n\n{table.markdown}")
    if seeds and options.results == experiment.results:
        write_pages(made)
        with figure_style():
            for name, figure in experiment.figures(results, seeds).items():
                save_figure(figure, FIGURES / name)
        print(f"\ntables are in {PAGE} and {RESULTS_FOLDER}, pictures in {FIGURES}")
    for line in failed:
        print(f"error: {line}", file=sys.stderr)
    return 1 if failed else 0


def command(main: Callable[[], int]) -> None:
    """Run a main function as a program; what an interruption leaves undone can be done later."""
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        print("interrupted; the same command again goes on with what is missing", file=sys.stderr)
        sys.exit(130)


def folder_of(path: str, target: str, data: str = "MNIST") -> Path:
    """Give the folder of the data; if there is none, the message names the make target."""
    if not path or not Path(path).is_dir():
        told = f"{path} is not a folder" if path else f"{data} is missing"
        raise InputError(f"{told}; give the {FOLDERS[data]}: make {target} {data}=FOLDER")
    return Path(path).resolve()


def documented(parts: Mapping[str, Table | str], path: Path = PAGE) -> dict[Path, str]:
    """Return the text of each file that shows these tables and numbers.

    A table goes between the page's lines ``<!-- name -->`` and ``<!-- /name -->``, or else into a CSV file. A string
    goes inside a sentence, between ``<!--name-->`` and ``<!--/name-->``.
    """
    page = path.read_text()
    files = {}
    for name, part in parts.items():
        if isinstance(part, str):
            page = _replace_between(page, f"<!--{name}-->", f"<!--/{name}-->", part)
        elif f"<!-- {name} -->\n" in page:
            page = _replace_between(page, f"<!-- {name} -->\n", f"<!-- /{name} -->", f"{part.markdown}\n")
        else:
            files[RESULTS_FOLDER / f"{name}.csv"] = part.csv
    return {path: page, **files}


def write_pages(parts: Mapping[str, Table | str], path: Path = PAGE) -> None:
    """Write the files of `documented`."""
    for file, text in documented(parts, path).items():
        file.write_text(text)


def _replace_between(page: str, start: str, end: str, text: str) -> str:
    before, found_start, rest = page.partition(start)
    _, found_end, after = rest.partition(end)
    if not (found_start and found_end):
        raise ValueError(f"the page has no marker {start.strip()} that is followed by {end}")
    return before + start + text + end + after
