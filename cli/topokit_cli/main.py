"""The Typer application, which turns exceptions into messages and exit statuses."""

from __future__ import annotations

import gc
import sys
from collections.abc import Sequence

import typer

from topokit.system.garbage import postpone_first_full_collection
from topokit.system.own_code import has_imported_own_code, reserving_stdout
from topokit.system.pipes import discard_output, ignoring_closed_pipes
from topokit.system.threads import let_idle_threads_sleep
from topokit.version import __version__
from topokit_cli.commands.index import LazyGroup
from topokit_cli.exit_status import BAD_INPUT, BAD_USAGE, INTERRUPTED, InterruptedWithResultError, explain_error
from topokit_cli.options.shared import option
from topokit_cli.printing.output import out

HELP_EPILOG = """`topokit COMMAND --help` explains the common options, and --help-all explains all of them.

Results go to standard output and notes to standard error. The file name - means standard input or
output, so that commands can be piped.

\b
Exit status:
  0    success
  1    invalid input, or another expected failure
  2    invalid usage
  3    a requested check failed
  130  interrupted
  143  terminated
"""

app = typer.Typer(
    name="topokit",
    cls=LazyGroup,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)


def _print_version(requested: bool) -> None:
    if requested:
        out.text(f"topokit {__version__}")
        raise typer.Exit


@app.callback(invoke_without_command=True, epilog=HELP_EPILOG)
def root(
    context: typer.Context,
    quiet: bool = option(False, "--quiet -q", "Suppress notes on standard error."),
    version: bool = option(False, "--version", "Show the version and exit.", callback=_print_version, is_eager=True),
) -> None:
    """Design and analyse gossip topologies for decentralized deep learning, and train with them.

    \b
    Examples:
      topokit design -n 12 -o best.json             # choose a topology
      topokit analyze ring -n 12                    # its spectral gap
      topokit analyze best.json --require exact     # prove exact averaging
      topokit design grid -n 12 --weights sdp       # optimal mixing weights
      topokit compare grid -n 12 --weights metropolis,laplacian,sdp
      topokit design --learn -n 10 --max-degree 3   # learn a topology
      topokit active-nodes ring -n 100 -T 1000      # for TELEPORTATION
      topokit plot ring torus -n 16 --spectra -o spectra.png
      topokit train best.json --steps 200 --out run
    """
    out.quiet = quiet
    if context.invoked_subcommand is None:
        sys.stderr.write(context.get_help() + "\n")
        raise typer.Exit(BAD_USAGE)


def run_program() -> int:
    """Call `main` in a process that does nothing else, and can therefore spend less time on garbage collection."""
    postpone_first_full_collection()
    let_idle_threads_sleep()
    status = main()
    _skip_collections_at_exit()
    return status


def _skip_collections_at_exit() -> None:
    """Keep Python from searching all objects for cycles at exit, which it does several times."""
    if has_imported_own_code():  # unlike the commands, it may leave a file open that only these collections flush
        return
    if "torch" in sys.modules:
        gc.collect()  # a finished run's process groups and loaders may still hold threads and shared memory
    gc.freeze()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the application and return its exit status."""
    with ignoring_closed_pipes() as stdout:
        status = _run_app(arguments)
    if not status and stdout.reader_left:
        return BAD_INPUT
    return status


def _run_app(arguments: Sequence[str] | None) -> int:
    try:
        with out.warnings_as_notes(), reserving_stdout():
            status = app(arguments, prog_name="topokit", standalone_mode=False)
        sys.stdout.flush()
    except KeyboardInterrupt:
        status = INTERRUPTED
    except InterruptedWithResultError:
        out.note("interrupted; the result is the best so far")
        return INTERRUPTED
    except BrokenPipeError:
        status = BAD_INPUT  # the reader of a binary result has left; that needs no message
        discard_output(sys.stdout)
    except Exception as error:
        explanation = explain_error(error)
        if explanation is None:
            raise
        status, message = explanation
        out.error(message)
        if isinstance(error, OSError):
            discard_output(sys.stdout)
    if status == INTERRUPTED:
        out.error("interrupted")
    return status or 0
