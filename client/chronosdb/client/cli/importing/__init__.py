"""The import of event files by `chronos publish --file`.

Each stage streams: bytes become text (`text`), text becomes one JSON object per event (`formats`),
objects become events (`fields`), and events are checked (`checker`) and published (`importer`).
"""
