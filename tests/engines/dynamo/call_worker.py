"""A program that sends one request to a worker through Dynamo's runtime. Usage: call_worker.py REQUEST_JSON."""

import asyncio
import json
import sys

from dynamo.runtime import DistributedRuntime


async def main() -> None:
    runtime = DistributedRuntime(asyncio.get_running_loop(), "file", "tcp")
    client = await runtime.endpoint("dynamo.backend.generate").client()
    await client.wait_for_instances()
    async for response in await client.round_robin(json.loads(sys.argv[1])):
        assert response.data()["token_ids"], response


asyncio.run(main())
