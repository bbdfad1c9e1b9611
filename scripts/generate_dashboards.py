"""Write the Grafana dashboards defined in `scripts/dashboards`. With `--check`, exit 1 if a file is out of date."""

import json
import sys
from pathlib import Path

from dashboards import cache, control, overview, queues, remedies

FOLDER = Path(__file__).parent.parent / "deploy" / "grafana" / "dashboards"
DASHBOARDS = (overview.DASHBOARD, cache.DASHBOARD, queues.DASHBOARD, control.DASHBOARD, remedies.DASHBOARD)


def files() -> dict[Path, str]:
    """Return the expected content of each dashboard file."""
    return {
        FOLDER / f"{dashboard.name}.json": json.dumps(dashboard.json(), indent=2, ensure_ascii=False) + "\n" for dashboard in DASHBOARDS
    }


def main() -> None:
    wanted = files()
    if "--check" in sys.argv[1:]:
        outdated = [
            path.name for path in {*wanted, *FOLDER.glob("*.json")} if not path.exists() or path.read_text("utf-8") != wanted.get(path)
        ]
        if outdated:
            sys.exit(f"dashboards are out of date: {', '.join(sorted(outdated))}; run: make docs")
        return
    for path, text in wanted.items():
        path.write_text(text, "utf-8")


if __name__ == "__main__":
    main()
