"""The notes of a run, which travel among its other lines of output."""

from __future__ import annotations


class Note(str):
    """A line that tells the user something about a run, as opposed to its progress.

    It is a string, because a script's ``report`` receives it among the other lines.

    Parameters
    ----------
    text : str
        The sentence, without the word in front of it.
    kind : str
        The word in front of it.

    Examples
    --------
    >>> note = Note("the ring is slow")
    >>> print(note)
    note: the ring is slow
    >>> note.text
    'the ring is slow'
    """

    text: str
    kind: str

    def __new__(cls, text: str, kind: str = "note") -> Note:
        """Put the kind in front of the text."""
        note = super().__new__(cls, f"{kind}: {text}")
        note.text = text
        note.kind = kind
        return note

    def __reduce__(self) -> tuple[type[Note], tuple[str, str]]:
        return type(self), (self.text, self.kind)  # a sweep's workers send their notes to the parent


class DivergenceNote(Note):
    """The note with which a run stops. A single run of the command ends with it as an error."""
