"""The commands that topokit suggests. They must run as printed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from topokit.system import shell


def command_line(command: str, /, *arguments: object, **options: object) -> str:
    """Return a command of topokit, quoted for the shell of this system.

    Parameters
    ----------
    command : str
        The name of the command, such as ``"train"``.
    *arguments
        Names of topologies, or files.
    **options
        The value of each option. True passes a switch, None and False omit the option, and a list repeats it.

    Examples
    --------
    >>> print(command_line("train", "ring.json", correct_drift=True, seed=0, lr=None, o="run"))
    topokit train ring.json --correct-drift --seed 0 -o run
    >>> print(command_line("analyze", "-a.csv", header=["-,source,target", "node,label"]))
    topokit analyze ./-a.csv --header=-,source,target --header node,label
    """
    sources = (f"./{text}" if _looks_like_flag(text) else text for text in map(str, arguments))
    return shell.join(["topokit", command, *sources, *options_to_argv(options)])


def options_to_argv(options: Mapping[str, object]) -> Iterator[str]:
    """Yield the words of `command_line`'s options, without quotes.

    Examples
    --------
    >>> list(options_to_argv({"local_steps": 4, "acid": True}))
    ['--local-steps', '4', '--acid']
    """
    for name, given in options.items():
        flag = f"-{name}" if len(name) == 1 else f"--{name.replace('_', '-')}"
        values = given if isinstance(given, list | tuple) else [given]
        for value in values:
            if value is True:
                yield flag
            elif len(name) > 1 and _looks_like_flag(str(value)):
                yield f"{flag}={value}"
            elif value is not None and value is not False:
                yield from (flag, str(value))


def _looks_like_flag(word: str) -> bool:
    return word.startswith("-") and word != "-"
