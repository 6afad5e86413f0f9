"""Change the options of a command."""


def with_options(words, *options):
    """Return the words with these options, each followed by its value, in place of any earlier values."""
    words, options = list(map(str, words)), list(map(str, options))
    for flag in options[::2]:
        while flag in words:
            place = words.index(flag)
            del words[place : place + 2]
    return [*words, *options]
