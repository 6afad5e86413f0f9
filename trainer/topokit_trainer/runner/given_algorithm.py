"""Turn ``Echo(beta=0.3)`` and ``partial(Echo, beta=0.3)`` into the text ``module:Echo,beta=0.3``.

Each run builds its own algorithm from that text, and stores it with its settings.
"""

from __future__ import annotations

from functools import partial
from inspect import Parameter, signature
from typing import Any

from topokit.errors import InputError
from topokit.system.own_code import import_path_of
from topokit_trainer.runner.option_values import parse_algorithm

PlainValue = bool | int | float | str


class GivenAlgorithm(str):
    """A class with its arguments, as the row of a sweep is named.

    Attributes
    ----------
    setting : str
        The class with its own settings, as ``--algorithm`` takes them.
    options : dict
        The other arguments, which are settings of the run, such as ``local_steps``.
    """

    setting: str
    options: dict[str, Any]

    def require_same(self, option: str, value: Any) -> None:
        """Raise `InputError` if the run sets one of the `options` to another value."""
        if value != self.options[option]:
            raise InputError(f"the algorithm has {option}={self.options[option]!r}, but the run has {option}={value!r}")


def as_given_algorithm(algorithm: Any) -> Any:
    """Return a `GivenAlgorithm` for an instance or a partial of an algorithm's class, and any other value unchanged.

    Examples
    --------
    >>> from topokit_trainer.runner.algorithms import Algorithm
    >>> class Echo(Algorithm):
    ...     def __init__(self, beta=0.5): ...
    >>> as_given_algorithm(partial(Echo, beta=0.3)).partition(",")[2]
    'beta=0.3'
    """
    kind = algorithm.func if isinstance(algorithm, partial) else type(algorithm)
    if not (isinstance(kind, type) and hasattr(kind, "options")):  # importing `Algorithm` would load PyTorch
        return algorithm
    parameters = signature(kind).parameters
    if isinstance(algorithm, partial):
        arguments = _arguments_of_partial(algorithm)
    else:
        arguments = _arguments_of_instance(algorithm)
    words = {}
    for name, value in arguments.items():
        is_default = name in parameters and value is parameters[name].default
        if name not in kind.options and (isinstance(value, PlainValue) or not is_default):
            words[name] = _as_word(kind, name, value)
    setting = ",".join([import_path_of(kind), *words.values()])
    options = {name: value for name, value in arguments.items() if name in kind.options}
    given = GivenAlgorithm(setting + "".join(f",{name}={value}" for name, value in options.items()))
    given.setting = setting
    given.options = options
    return given


def _arguments_of_partial(algorithm: partial[Any]) -> dict[str, Any]:
    try:
        positional = signature(algorithm.func).bind_partial(*algorithm.args).arguments
    except TypeError as error:
        raise InputError(f"{algorithm.func.__name__} cannot take these arguments: {error}") from None
    return positional | algorithm.keywords


def _arguments_of_instance(algorithm: Any) -> dict[str, Any]:
    """Read the arguments from the attributes of the same names, and check that they give the same algorithm."""
    kind = type(algorithm)
    advice = f"pass functools.partial({kind.__name__}, ...) with its arguments instead"
    arguments = {}
    for name, parameter in signature(kind).parameters.items():
        if parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
            continue
        if not hasattr(algorithm, name):
            raise InputError(f"each run builds its own {kind.__name__}, but this one has no attribute {name}; {advice}")
        arguments[name] = getattr(algorithm, name)
    rebuilt = kind(**arguments)
    for name, value in vars(algorithm).items():
        if name not in vars(rebuilt) or _differs(value, getattr(rebuilt, name)):
            raise InputError(
                f"each run builds its own {kind.__name__}, but this one's attributes give another {name}; {advice}"
            )
    return arguments


def _differs(one: Any, other: Any) -> bool:
    """Compare two attributes. Tensors and other objects have no equality that could be relied on."""
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() != other.keys() or any(_differs(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) != len(other) or any(map(_differs, one, other))
    return type(one) is not type(other) or (isinstance(one, PlainValue) and repr(one) != repr(other))


def _as_word(kind: type, name: str, value: Any) -> str:
    """Return ``name=value``, if `parse_algorithm` reads the same value from it."""
    import numpy as np  # late, so that --help does not wait for NumPy

    if isinstance(value, np.generic):
        value = value.item()
    word = f"{name}={value}"
    if isinstance(value, PlainValue) and "," not in word and parse_algorithm(f",{word}")[1] == {name: value}:
        return word
    raise InputError(
        f"a run stores the settings of {kind.__name__} as numbers, booleans or plain words, which {name}={value!r} is "
        "not; set it in a subclass"
    )
