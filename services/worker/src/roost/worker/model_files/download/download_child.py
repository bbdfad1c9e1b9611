"""The download process: `download_child SOURCE FOLDER`. SOURCE is "https://...", "hf:ORG/REPO/FILE.gguf", or "hf:ORG/REPO" to convert.

Existing data is not downloaded again. It prints JSON lines to stdout: the size, then each file's path and expected sha256 ("" if unknown).
On failure, the last line of stderr gives the cause.
"""

import sys
from pathlib import Path
from typing import Final

from roost.cluster.errors import message_of
from roost.cluster.models.sources import hub_file
from roost.cluster.redaction import without_secrets
from roost.worker.model_files.download.http_download import DownloadFailed, Unconvertible, emit_json, fetch_file
from roost.worker.model_files.fetch_job import UNCONVERTIBLE
from roost.worker.redirects import RedirectRefused
lazy from roost.worker.model_files.download.hub_download import from_hub  # huggingface_hub takes 1 s to import

TIMEOUT_S: Final = 30.0


def from_web(url: str, folder: Path) -> tuple[Path, str]:
    """Download a URL into `folder`, and return (path, expected SHA-256). Raises DownloadFailed, OSError.

    The hash is always "", because a plain URL provides none.
    """
    path = folder / "file"
    fetch_file(url, path, TIMEOUT_S, {})
    return path, ""


def main(source: str, folder: Path) -> int:
    try:
        fetched = from_hub(hub_file(source), folder) if source.startswith("hf:") else [from_web(source, folder)]
    except (DownloadFailed, RedirectRefused, OSError, ValueError) as error:
        sys.stderr.write(f"{without_secrets(message_of(error))}\n")
        return UNCONVERTIBLE if isinstance(error, Unconvertible) else 1
    except ImportError as error:
        sys.stderr.write(f"{error} (huggingface_hub comes with the extra `worker` of Roost)\n")
        return 1
    for path, sha256 in fetched:
        emit_json(path=str(path), sha256=sha256)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], Path(sys.argv[2])))
