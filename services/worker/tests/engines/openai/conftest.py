from collections.abc import AsyncIterator

import pytest
from engine_subjects import API_KEY
from stub_model_server import StubServer, stub_server

from roost.worker.engines.openai.engine import OpenAIEngine


@pytest.fixture
async def stub() -> AsyncIterator[StubServer]:
    async with stub_server() as stub:
        yield stub


@pytest.fixture
async def engine() -> AsyncIterator[OpenAIEngine]:
    engine = OpenAIEngine(environment={"TEST_KEY": API_KEY})
    yield engine
    await engine.close()
