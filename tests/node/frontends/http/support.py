"""The requests of a consumer over HTTP."""

from tests.support.http_api import publish

G = "/topics/t/groups/g"
STORY = "/topics/t/story"
LETTERS = "/topics/t/dead-letters"


async def pull(api, **options):
    return (await api.post(G + "/pull", **options))["events"]


async def settle(api, verb, events, status=204, **options):
    return await api.post(f"{G}/{verb}", status, receipts=[e["receipt"] for e in events], **options)


async def pulled(api, count=1):
    """Publish jobs of one key and one name, and pull them."""
    await publish(api, count, key="k", meta={"task": "mail"})
    return await pull(api, limit=count, wait=5)


async def report(api, events, ending, status=204, **fields):
    receipts = [event["receipt"] for event in events]
    return await api.post(G + "/report", status, receipts=receipts, status=ending, **fields)


async def lag(api):
    return (await api.get("/topics/t/groups"))["groups"][0]["lag"]
