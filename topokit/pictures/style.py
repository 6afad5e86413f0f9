"""The shared style of all figures (colour-blind safe, legible in greyscale), and reproducible saving."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from importlib.util import find_spec
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any

from topokit.errors import InputError, how_to_install
from topokit.text.files import write_bytes

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# Okabe and Ito's palette without its yellow, which is too pale for lines on white, plus five darker colours.
COLOURS = (
    "#0072B2", "#D55E00", "#009E73", "#CC79A7", "#56B4E9", "#E69F00", "#5B5B5B", "#332288", "#000000", "#800000",
    "#8A8A1F", "#8844EE",
)  # fmt: skip
INK_COLOUR = "#222222"
MUTED_COLOUR = "#6E6E6E"
FAINT_COLOUR = "#DDDDDD"
# Each line also has its own marker, for colour-blind readers and for greyscale print.
HOURGLASS_MARKER = ((-1, -1), (1, 1), (-1, 1), (1, -1), (-1, -1))
BOW_TIE_MARKER = ((-1, -1), (1, 1), (1, -1), (-1, 1), (-1, -1))
MARKERS = ("o", "s", "^", "D", "v", "P", "X", ">", "*", "<", HOURGLASS_MARKER, BOW_TIE_MARKER)
DASHES = ("-", (0, (4, 1.5)), (0, (1, 1)), (0, (5, 1.5, 1, 1.5)))

PRINT_DPI = 300  # what journals ask of figures
MAX_PNG_PIXELS = 8e6  # of a command's PNG: a whole page at that resolution
SCREEN_DPI = 160  # for notebooks, web pages and the plot in a run's folder
UNDATED_METADATA_BY_FORMAT: dict[str, Any] = {
    "png": {"Software": None},
    "svg": {"Date": None},
    "pdf": {"CreationDate": None},
}

RC_PARAMS: Any = {
    "figure.dpi": 100,
    "figure.facecolor": "white",
    "figure.constrained_layout.use": True,
    "font.family": "DejaVu Sans",
    "axes.titlelocation": "left",
    "axes.titlepad": 8,
    "axes.labelcolor": INK_COLOUR,
    "axes.edgecolor": MUTED_COLOUR,
    "axes.linewidth": 0.8,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.axisbelow": True,
    "axes.ymargin": 0.07,  # room for large markers
    "axes.grid": True,
    "grid.color": FAINT_COLOUR,
    "grid.linewidth": 0.7,
    "xtick.color": MUTED_COLOUR,
    "ytick.color": MUTED_COLOUR,
    "xtick.labelcolor": INK_COLOUR,
    "ytick.labelcolor": INK_COLOUR,
    "text.color": INK_COLOUR,
    "lines.linewidth": 1.8,
    "lines.markersize": 4,
    "lines.markeredgewidth": 0.7,  # wider edges blur the shapes of small markers
    "legend.frameon": False,
    "svg.hashsalt": "topokit",
    "svg.fonttype": "path",
    "pdf.fonttype": 42,  # TrueType: journals refuse matplotlib's default, type 3
}


def require_matplotlib() -> None:
    """Raise `InputError` if matplotlib is not installed. Call this before any long computation that ends in a plot."""
    if find_spec("matplotlib") is None:
        raise InputError(f"plotting needs matplotlib, which is not installed; {how_to_install('plot')}")


@contextmanager
def figure_style(size: float = 10) -> Iterator[None]:
    """Use topokit's figure style, with a font size in points, while the block runs."""
    require_matplotlib()
    import matplotlib

    with matplotlib.rc_context(RC_PARAMS | {"font.size": size, "axes.labelsize": size, "axes.titlesize": size + 1}):
        yield


def new_figure(width: float, height: float) -> Figure:
    """Return an empty figure with a size in inches. Notebooks display it even if pyplot was never imported."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height))
    figure._repr_png_ = partial(figure_bytes, figure, "png")  # type: ignore[attr-defined]
    return figure


def line_styles(count: int) -> list[dict[str, Any]]:
    """Return matplotlib keyword arguments for `count` distinguishable lines."""
    # The markers shift whenever the colours repeat, which gives 144 distinct styles.
    return [
        {"color": COLOURS[k % len(COLOURS)], "marker": MARKERS[(k + k // len(COLOURS)) % len(MARKERS)]}
        for k in range(count)
    ]


def check_figure_suffix(path: str | Path) -> str:
    """Return the lower-case suffix of a figure's path. Raise if it is unsupported or matplotlib is missing."""
    suffix = Path(path).suffix.lower()
    if suffix[1:] not in UNDATED_METADATA_BY_FORMAT:
        raise InputError(f"cannot write a figure to {path}: the name must end in .png, .svg or .pdf")
    require_matplotlib()
    return suffix


def save_figure(figure: Figure, path: str | Path, dpi: int = PRINT_DPI) -> None:
    """Write a figure atomically, as PNG, SVG or PDF by suffix; the same figure gives the same bytes."""
    write_bytes(path, figure_bytes(figure, check_figure_suffix(path)[1:], dpi))


def figure_bytes(figure: Figure, kind: str, dpi: int = SCREEN_DPI, *, title: str = "") -> bytes:
    """Render a figure as "png", "svg" or "pdf", with a `title` in its metadata. The output is deterministic."""
    metadata: dict[str, str | None] = {**UNDATED_METADATA_BY_FORMAT[kind]}
    if title:
        metadata["Title"] = title
    buffer = BytesIO()
    with figure_style(), warnings.catch_warnings():
        # Names may contain characters that the font lacks. These are drawn as boxes, so no warning is needed.
        warnings.filterwarnings("ignore", message="Glyph .* missing from font")
        figure.savefig(buffer, format=kind, dpi=dpi, metadata=metadata)
    return buffer.getvalue()


@lru_cache(maxsize=4096)  # wrapping labels and spacing ticks measures the same words many times
def text_width_points(text: str, font: Any) -> float:
    """Return the width in points of a line of text in matplotlib's notation."""
    from matplotlib.cbook import is_math_text
    from matplotlib.textpath import text_to_path

    with warnings.catch_warnings(action="ignore"):  # matplotlib warns about glyphs that the font lacks
        return float(text_to_path.get_text_width_height_descent(text, font, ismath=is_math_text(text))[0])
