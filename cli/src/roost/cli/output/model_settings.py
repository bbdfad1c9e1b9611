"""Show a model's file and settings, each with its origin."""

import json

import tomlkit

from roost.cli.runner import Json
from roost.v1.admin_pb2 import DescribeModelResponse


def settings_text(name: str, description: DescribeModelResponse) -> str:
    """Return the settings as a table of models.toml, with each one's origin in a comment."""
    lines = [f"[models.{tomlkit.key(name).as_string()}]"]
    for setting in description.settings:
        value = json.dumps(json.loads(setting.value_json), ensure_ascii=False)
        lines.append(f"{setting.key} = {value}  # {setting.origin}")
    return "\n".join([*lines, ""]) if description.settings else ""


def description_json(description: DescribeModelResponse) -> dict[str, Json]:
    """Return the file, and the value and origin of each setting by its key."""
    settings: Json = {each.key: {"value": json.loads(each.value_json), "origin": each.origin} for each in description.settings}
    command: Json = [{"words": each.words, "origin": each.origin} for each in description.command]
    return {"file": description.file, "effective_settings": settings} | ({"command": command} if command else {})


def command_lines(description: DescribeModelResponse) -> list[str]:
    """Return a paragraph with the command of a vLLM or SGLang model, and the origin of each part."""
    parts = [line for each in description.command for line in (f"  {each.words}", f"      # {each.origin}")]
    return ["", "Its command:", *parts] if parts else []
