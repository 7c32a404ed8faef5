"""``make samples`` replaces the marked blocks of a page, and nothing else."""

import pytest

from docs import samples

PAGE = """\
Before

<!-- sample: plan -->
```text
old
```

```console
not a sample
```
"""


def test_only_the_marked_block_is_replaced():
    updated = samples.replace_samples(PAGE, {"plan": "new \\1 text\n"})

    assert updated == PAGE.replace("old\n", "new \\1 text\n")


def test_sample_without_a_block_is_an_error():
    with pytest.raises(ValueError, match="expand"):
        samples.replace_samples(PAGE, {"plan": "", "expand": ""})


@pytest.mark.parametrize("name", samples.SAMPLES)
def test_page_has_a_block_for_its_sample(name):
    page = samples.SAMPLES[name].read_text(encoding="utf-8")

    assert "```text\nreplaced\n```" in samples.replace_samples(page, {name: "replaced\n"})
