"""Which work runs next: callbacks, new requests and heavy work."""
