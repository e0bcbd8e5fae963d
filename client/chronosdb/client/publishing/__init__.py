"""The publishing side of the client.

`auto_batching` implements `Client.publish`, `publisher` implements `Client.publish_many`, and
`buffered` implements `Client.publisher`.
"""
