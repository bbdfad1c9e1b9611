"""A stand-in for a model server that is slow to start: slow_start.py PORT TARGET_PORT SECONDS. It then relays to a test's own server."""

import asyncio
import sys
import time


async def copy(reader, writer):
    try:
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
    finally:
        writer.close()


async def relay(reader, writer):
    target_reader, target_writer = await asyncio.open_connection("127.0.0.1", int(sys.argv[2]))
    await asyncio.gather(copy(reader, target_writer), copy(target_reader, writer), return_exceptions=True)


async def main():
    server = await asyncio.start_server(relay, "127.0.0.1", int(sys.argv[1]))
    await server.serve_forever()


if __name__ == "__main__":
    time.sleep(float(sys.argv[3]))
    asyncio.run(main())
