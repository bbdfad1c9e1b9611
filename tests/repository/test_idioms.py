"""The source takes one step per line. These are the idioms against that which no linter finds."""

import ast
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCES = [path for folder in ("libs", "services", "sim", "cli") for path in (ROOT / folder).glob("**/src/**/*.py")]
BOOLEAN_NAMES = ("is_", "has_", "was_", "can_", "may_", "are_", "requires_")


def is_boolean(node):
    if isinstance(node, ast.Compare) or (isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.Not)):
        return True
    named = node.func if isinstance(node, ast.Call) else node
    name = getattr(named, "id", getattr(named, "attr", ""))
    return name in ("bool", "any", "all") or name.lstrip("_").startswith(BOOLEAN_NAMES)


def is_dense(node):
    if isinstance(node, ast.IfExp):
        return isinstance(node.body, ast.IfExp) or isinstance(node.orelse, ast.IfExp)
    return isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mult) and (is_boolean(node.left) or is_boolean(node.right))


def test_no_conditional_expression_is_nested_and_nothing_is_multiplied_by_a_boolean():
    trees = {path.relative_to(ROOT): ast.parse(path.read_text("utf-8")) for path in SOURCES}
    assert len(trees) > 100
    assert [f"{path}:{node.lineno}" for path, tree in trees.items() for node in ast.walk(tree) if is_dense(node)] == []
