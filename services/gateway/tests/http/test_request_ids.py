"""Every response carries the request id, and the log has a line with that id."""

import openai
import pytest
from client_peers import StandInCluster
from structlog.testing import capture_logs


async def test_every_response_has_a_request_id_and_every_request_a_log_line(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    await cluster.add_worker("a")
    assert (await client.models.with_raw_response.list(extra_headers={"x-request-id": "listing"})).headers["x-request-id"] == "listing"
    with capture_logs() as lines:
        with pytest.raises(openai.BadRequestError) as rejection:
            await client.completions.create(model="tiny", prompt="secret", suffix="secret")
        await client.completions.create(model="tiny", prompt="secret", user="ada", extra_headers={"x-request-id": "mine"})
    rejected, served = (line for line in lines if line["event"] == "request")
    assert rejection.value.request_id == rejected["request_id"]
    assert (rejected["result"], rejected["protocol"]) == ("invalid_field", "openai")
    wanted: dict[str, object] = {"request_id": "mine", "user": "ada", "model": "tiny", "worker_id": "a", "action": "serve"}
    wanted |= {"attempts": 1, "resumes": 0, "tokens": 3, "result": "ok"}
    assert {name: served[name] for name in wanted} == wanted
    assert "secret" not in str(lines)
