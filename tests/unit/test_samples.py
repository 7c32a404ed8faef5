"""``make samples`` replaces the marked blocks of the README, and nothing else."""

import pytest

from docs import samples

PAGE = """\
Before

<!-- sample: plan -->
```console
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


def test_readme_has_a_block_for_each_sample():
    readme = samples.README.read_text(encoding="utf-8")

    updated = samples.replace_samples(readme, dict.fromkeys(samples.SAMPLES, "replaced\n"))

    assert updated.count("```console\nreplaced\n```") == len(samples.SAMPLES)
