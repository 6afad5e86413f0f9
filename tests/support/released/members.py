"""Compare the members of the objects that two versions return, however deeply they are nested.

The class of ``report.failures`` has no public name, and may move or be renamed. Classes are therefore paired by how a
user reaches them, and not by their paths, as ``griffe check`` would pair them.
"""

from collections import deque

import griffe

from support.released.commits import import_paths

PACKAGES = ("topokit", "topokit_trainer")


def read_packages(code):
    loader = griffe.GriffeLoader(search_paths=import_paths(code), allow_inspection=False)
    for package in PACKAGES:
        loader.load(package, try_relative_path=False)
    return loader.modules_collection


def definition_of(member):
    """Follow imports to a definition. Return None for a name from another library."""
    try:
        return member.final_target if member.is_alias else member
    except griffe.AliasResolutionError:
        return None


def classes_in(annotation, packages):
    """Return our classes in an annotation by name, also those behind type aliases."""
    classes = {}
    seen = set()
    expressions = [annotation]
    while expressions:
        expression = expressions.pop()
        if not isinstance(expression, griffe.Expr):
            continue
        paths = {part.canonical_path for part in expression.iterate(flat=True) if isinstance(part, griffe.ExprName)}
        for path in sorted(paths - seen):
            seen.add(path)
            if path.partition(".")[0] not in PACKAGES:
                continue
            named = definition_of(packages[path])
            if isinstance(named, griffe.Class):
                classes[named.name] = named
            elif isinstance(named, griffe.Attribute):
                expressions.append(named.value)
    return classes


def returned_pairs(old, new):
    """Pair the classes that a function or an attribute gives in two versions: by name, or else in order."""
    old_classes = classes_in(old.annotation, old.modules_collection)
    new_classes = classes_in(new.annotation, new.modules_collection)
    renamed = [each for name, each in new_classes.items() if name not in old_classes]
    for name, old_class in old_classes.items():
        if name in new_classes:
            yield old_class, new_classes[name]
        elif renamed:
            yield old_class, renamed.pop(0)


def lost_members(old_code, new_code, names):
    """Return the public members that can be reached from the dotted `names` in the old code, but not in the new."""
    old_packages = read_packages(old_code)
    new_packages = read_packages(new_code)
    pending = deque((name, old_packages[name], new_packages[name]) for name in names)
    seen = set()
    lost = []
    while pending:
        route, *members = pending.popleft()
        old, new = map(definition_of, members)
        if old is None or new is None or old.is_module or (old.path, new.path) in seen:
            continue
        seen.add((old.path, new.path))
        if not old.is_class:
            pending.extend((route, *pair) for pair in returned_pairs(old, new))
            continue
        new_members = new.all_members
        for name, member in old.all_members.items():
            if name.startswith("_"):
                continue
            if name in new_members:
                pending.append((f"{route}.{name}", member, new_members[name]))
            else:
                lost.append(f"{route}.{name}")
    return sorted(lost)
