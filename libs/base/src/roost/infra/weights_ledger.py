"""Keep a process's copy of the cluster's weights records on disk, and serve it to workers. See `roost.cluster.models.weights`."""

import hashlib
import json
import math
import re
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import grpc

from roost.cluster.model_spec import MAX_SOURCE_CHARACTERS
from roost.cluster.models.weights import WeightsRecord
from roost.infra.rpc.server import ServiceBinding
from roost.infra.versioned_rows import VersionedRows
from roost.v1 import weights_pb2, weights_pb2_grpc

MAX_RECORDS: Final = 20_000  # beyond that, the oldest are forgotten
MAX_GENERATION: Final = 2**62
_COMMIT: Final = re.compile(r"([0-9a-f]{40})?")
_SHA256: Final = re.compile(r"([0-9a-f]{64})?")


class WeightsLedger(weights_pb2_grpc.WeightsServicer):
    """The best record of each name that this process knows. `digest` is equal for equal copies."""

    def __init__(self, file: Path | None) -> None:
        self.digest = ""
        self._records: dict[str, WeightsRecord] = {}
        self._rows = VersionedRows(file)
        rows = (row for row in self._rows.read() if isinstance(row, list) and len(row) == len(WeightsRecord._fields))
        self._take(WeightsRecord(*row) for row in rows)

    @property
    def records(self) -> Mapping[str, WeightsRecord]:
        return self._records

    @property
    def binding(self) -> ServiceBinding:
        return ServiceBinding("roost.v1.Weights", lambda server: weights_pb2_grpc.add_WeightsServicer_to_server(self, server))

    async def merge(self, records: Iterable[WeightsRecord]) -> None:
        """Take the records that outrank this copy's, and save them. A proposal gets the present time."""
        if self._take(records):
            await self._rows.save(self._records.values())

    def _take(self, records: Iterable[WeightsRecord]) -> bool:
        has_changed = False
        for record in filter(_is_valid, records):
            if record.outranks(self._records.get(record.model)):
                self._records[record.model] = record._replace(fixed_at=record.fixed_at or time.time())
                has_changed = True
        if len(self._records) > MAX_RECORDS:
            for record in sorted(self._records.values(), key=lambda each: (each.fixed_at, each))[:-MAX_RECORDS]:
                del self._records[record.model]
        if has_changed:
            self.digest = hashlib.sha256(json.dumps(sorted(self._records.values())).encode()).hexdigest()[:16]
        return has_changed

    async def ExchangeWeights(  # noqa: N802 - named by gRPC
        self, request: weights_pb2.ExchangeWeightsRequest, context: grpc.ServicerContext
    ) -> weights_pb2.ExchangeWeightsResponse:
        del context
        await self.merge(map(record_from_wire, request.records))
        records = () if request.digest == self.digest else self._records.values()
        return weights_pb2.ExchangeWeightsResponse(digest=self.digest, records=map(record_to_wire, records))


def _is_valid(record: WeightsRecord) -> bool:
    """Return whether a record is well-formed. Its commit and checksum become parts of URLs, paths and command lines."""
    model, generation, fixed_at, *texts = record
    if not all(isinstance(text, str) and len(text) <= MAX_SOURCE_CHARACTERS for text in (model, *texts)):
        return False
    if not (isinstance(generation, int) and 0 < generation < MAX_GENERATION and isinstance(fixed_at, float) and 0 <= fixed_at < math.inf):
        return False
    return bool(_COMMIT.fullmatch(record.commit) and _SHA256.fullmatch(record.sha256))


def record_to_wire(record: WeightsRecord) -> weights_pb2.WeightsRecord:
    """Convert a record to its message."""
    return weights_pb2.WeightsRecord(**record._asdict())


def record_from_wire(wire: weights_pb2.WeightsRecord) -> WeightsRecord:
    """Convert a message to its record."""
    return WeightsRecord(*(getattr(wire, name) for name in WeightsRecord._fields))
