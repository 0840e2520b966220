import asyncio

import broky


async def order(client: broky.aio.Client) -> None:
    for number in range(1_000_000):
        await client.push("orders.eu", str(number), partition=f"customer-{number % 100}")
        print("pushed", number)
        await asyncio.sleep(0.01)


async def audit(client: broky.aio.Client) -> None:
    async for message in client.subscribe("orders.*", start="earliest"):
        print("seen", message.text)


async def bill(client: broky.aio.Client) -> None:
    async for job in client.group("billing", "orders.*", start="earliest"):
        async with job:  # acks, or nacks after an exception
            print("billed", job.text, (await client.request("price.get", job.payload)).text)


async def main() -> None:
    async with broky.aio.connect() as client:
        prices = client.serve("prices", "price.get", lambda request: str(2 * int(request.text)), start="earliest")
        await asyncio.gather(order(client), audit(client), bill(client), prices)


asyncio.run(main())
