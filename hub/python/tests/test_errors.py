"""What a user reads when calls fail."""

import sys
import traceback

import pytest

from forge_hub import Client


def test_wrapped_error_is_short_and_ends_with_its_hint(hub: Client, capsys: pytest.CaptureFixture[str]) -> None:
    def load(_: int) -> None:
        import urllib.request

        print("trying again", file=sys.stderr)
        try:
            urllib.request.urlopen("http://models.invalid")
        except OSError as error:
            raise RuntimeError("no model") from error

    with pytest.raises(RuntimeError) as raised:
        hub.map(load, range(6))
    lines = "".join(traceback.format_exception(raised.value)).splitlines()
    assert [line for line in lines if "network=True" in line] == [lines[-1]]
    assert len(lines) < 55, "\n".join(lines)
    assert "in do_open" in raised.value.__cause__.traceback
    printed = capsys.readouterr().err
    assert (printed.count("trying again"), printed.count("not shown again")) == (1, 1)
