"""Draw the pictures of README and docs. Run this script after you change a plot.

``make docs`` does not run it, because the bytes of a picture depend on the processor and on matplotlib's version.
"""

import shlex
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

import generate_gallery

from topokit import add_edges, design, recommend
from topokit.learned import Limits, graph_schedule, learn, learn_sequence, sequence_schedule
from topokit.pictures import plot_consensus, plot_graph, plot_spectra, save_figure
from topokit.pictures.style import SCREEN_DPI
from topokit.registry import TOPOLOGIES
from topokit_cli.main import main as run_topokit
from topokit_trainer import sweep

FIGURES = Path(__file__).resolve().parent / "figures"
EXAMPLES = Path(__file__).resolve().parent / "examples"


def run_command(*arguments: str | Path) -> None:
    """Run a command of topokit in this process."""
    words = [str(argument) for argument in arguments]
    if run_topokit(words) != 0:
        raise RuntimeError(f"this command failed: topokit {shlex.join(words)}")


def draw_readme() -> None:
    """Draw README's picture with README's commands."""
    with TemporaryDirectory() as folder, chdir(folder):
        run_command("design", "learned:degree=3", "-n", "16", "-o", "learned.json")
        run_command("plot", "ring", "grid", "learned.json", "-n", "16", "--spectra", "-o", FIGURES / "spectra.png")


def draw_added_links() -> None:
    """Draw the example of own-topology.md."""
    with TemporaryDirectory() as folder, chdir(folder):
        Path("lab.csv").write_text("source,target\na,b\nb,c\nc,a\nc,d\nd,e\ne,f\nf,d\nf,g\ng,h\n")
        schedule = add_edges("lab.csv", 2).schedule
    save_figure(plot_graph(schedule, width=3.6), FIGURES / "added-links.png", SCREEN_DPI)


def draw_papers() -> None:
    """Draw each paper's picture with its command in papers.md."""
    for file in sorted((EXAMPLES / "papers").glob("*.toml")):
        run_command("train", file, "--plot", FIGURES / f"digits-{file.stem}.png")


def draw_first_tutorial() -> None:
    """Draw what the commands of tutorials/design.md draw."""
    learned = design("learned:edges=17", 12)
    exact = recommend(design("grid", 12), goal="exact-mean", max_degree=1).best.schedule
    runs = sweep(["grid", "learned:edges=17"], nodes=12, partition="dirichlet", momentum=0.9, eval_every=10)
    figures = {
        "grid": plot_graph("grid", 12, width=3),
        "weights": plot_spectra("grid", 12, weights=["metropolis", "laplacian", "sdp"]),
        "learned": plot_graph(learned, width=4),
        "exact": plot_graph(exact),
        "training": runs.plot(),
    }
    for name, figure in figures.items():
        save_figure(figure, FIGURES / f"tutorial-{name}.png", SCREEN_DPI)


def main() -> None:
    """Draw them all."""
    FIGURES.mkdir(exist_ok=True)
    draw_readme()
    draw_added_links()
    draw_papers()
    names = ("ring", "torus", "exponential", "one-peer-exponential")
    save_figure(plot_consensus({name: design(name, 64) for name in names}), FIGURES / "consensus.png", SCREEN_DPI)
    draw_first_tutorial()
    save_figure(plot_graph(graph_schedule(learn(Limits(8, edges=9)))), FIGURES / "learned-graph.png", SCREEN_DPI)
    save_figure(plot_graph(sequence_schedule(learn_sequence(6))), FIGURES / "learned-sequence.png", SCREEN_DPI)
    sensors = recommend(EXAMPLES / "sensors.gml", max_degree=1, label_counts=EXAMPLES / "sensor-labels.csv")
    save_figure(plot_graph(sensors.candidates[0].schedule), FIGURES / "sensor-rounds.png", SCREEN_DPI)
    for name in TOPOLOGIES:
        generate_gallery.draw(name)


if __name__ == "__main__":
    main()
