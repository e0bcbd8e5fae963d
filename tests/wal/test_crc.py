from chronosdb.wal import crc


def test_the_published_check_value_of_crc_32c():
    assert crc.crc32c(b"123456789") == 0xE3069283
    assert crc.definition(b"123456789") == 0xE3069283


def test_a_checksum_continues_from_the_bytes_before():
    data = bytes(range(256)) * 5
    assert crc.crc32c(data[100:], crc.crc32c(data[:100])) == crc.crc32c(data)


def test_a_wrong_accelerator_is_not_used():
    def wrong(data: bytes, crc_before: int = 0, /) -> int:
        return crc.definition(data, crc_before) ^ (len(data) > 100)

    assert not crc.agrees(wrong)
    assert crc.choose(wrong) is crc.definition


def test_the_reference_is_used_without_an_accelerator(monkeypatch):
    def missing(name: str) -> None:
        raise ImportError(name)

    monkeypatch.setattr(crc, "import_module", missing)
    assert crc.accelerated() is None
    assert crc.choose(None) is crc.definition


def test_this_environment_has_the_accelerator():
    """The published performance figures depend on the C implementation."""
    assert crc.crc32c is not crc.definition
