"""The requests of a consumer over HTTP."""

G = "/topics/t/groups/g"
LETTERS = "/topics/t/dead-letters"


async def pull(api, **options):
    return (await api.post(G + "/pull", **options))["events"]


async def settle(api, verb, events, status=204, **options):
    return await api.post(f"{G}/{verb}", status, receipts=[e["receipt"] for e in events], **options)


async def lag(api):
    return (await api.get("/topics/t/groups"))["groups"][0]["lag"]
