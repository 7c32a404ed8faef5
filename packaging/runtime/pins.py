"""The packages of the runtime, each with its file name, SHA-256 checksum and license.

To update a package, replace these three values and run ``make release-tests``. The tests fail if
a dependency is missing, or if a binary needs more than Rocky Linux 8 has.
"""

from runtime.packages import CondaPackage, Wheel

PYTHON_SERIES = "3.12"
PYTHON = CondaPackage(
    "python-3.12.15-h5f976f7_2_cpython.conda",
    "f8a38c33f627c68e35d02cc5a11eff25eadb853791ac40bf9cc569315d25bc54",
    "Python-2.0",
)
# The packages that the interpreter's extension modules link to, and the libraries to take.
SHARED_LIBRARIES = {
    CondaPackage(
        "libffi-3.7.0-h81df57d_1.conda",
        "c8c7583ef063bc3c430f1d48298e5ad24f796a35c22ed5b14183325825a61106",
        "MIT",
    ): ("libffi.so.8",),
    CondaPackage(
        "libzlib-1.3.2-h25fd6f3_3.conda",
        "eb8a0db0aa570124f7d2a93d7c7f596e3390df5e047818d873baad32985fc736",
        "Zlib",
    ): ("libz.so.1",),
    CondaPackage(
        "openssl-3.6.5-h781a0a9_0.conda",
        "9c1533f1cf784f0e250919c0c9762d0b0e6bc727a79290ffb7cea1ceca1d038c",
        "Apache-2.0",
    ): ("libcrypto.so.3", "libssl.so.3"),
}
CONDA_PACKAGES = (PYTHON, *SHARED_LIBRARIES)

WHEEL_PLATFORMS = ("manylinux_2_28_x86_64", "manylinux2014_x86_64")
# The library imports cryptography, Jinja2, kubernetes, MarkupSafe, packaging, psutil, PyYAML and
# urllib3. The other wheels are their dependencies. kubernetes has the version of MetalK8s 134.
WHEELS = (
    Wheel(
        "cachetools-6.2.6-py3-none-any.whl",
        "8c9717235b3c651603fff0076db52d6acbfd1b338b8ed50256092f7ce9c85bda",
        "MIT",
    ),
    Wheel(
        "certifi-2026.10.19.post1-py3-none-any.whl",
        "1324c476b4811eff41a8bc2122cd0bbd4d9c7234c725446d99ab1612b3a7fdd2",
        "MPL-2.0",
    ),
    Wheel(
        "cffi-2.1.1-cp312-cp312-manylinux2014_x86_64.manylinux_2_17_x86_64.whl",
        "c1453022f490d2459a11819d83ad1d586e9ff65a12ac3e705ffebd46d3685dcf",
        "MIT-0",
    ),
    Wheel(
        "charset_normalizer-3.5.3-cp312-cp312-manylinux1_x86_64"
        ".manylinux_2_28_x86_64.manylinux_2_5_x86_64.whl",
        "e5e4785d8a0adeadfbdf75f4efc357911842674651cbafd7e97f69b11ec3cbc6",
        "MIT",
    ),
    Wheel(
        "cryptography-51.0.1-cp311-abi3-manylinux_2_28_x86_64.whl",
        "da039a0be9bf0d9f45d9993dc73335791f254049fb0acedf83b8af86d6dd99d4",
        "Apache-2.0 OR BSD-3-Clause",
    ),
    Wheel(
        "durationpy-0.12-py3-none-any.whl",
        "a102cfd01a9881dc2c9c91c061e9ad22953623ddc95c329d837a44e0c335e796",
        "MIT",
    ),
    Wheel(
        "google_auth-2.41.1-py2.py3-none-any.whl",
        "754843be95575b9a19c604a848a41be03f7f2afd8c019f716dc1f51ee41c639d",
        "Apache-2.0",
    ),
    Wheel(
        "idna-3.22-py3-none-any.whl",
        "31a31af1332d71003834bba75d6ace36b5c68932a27e803d745d3fb0e78988e4",
        "BSD-3-Clause",
    ),
    Wheel(
        "jinja2-3.1.6-py3-none-any.whl",
        "85ece4451f492d0c13c5dd7c13a64681a86afae63a5f347908daf103ce6d2f67",
        "BSD-3-Clause",
    ),
    Wheel(
        "kubernetes-33.1.0-py2.py3-none-any.whl",
        "544de42b24b64287f7e0aa9513c93cb503f7f40eea39b20f66810011a86eabc5",
        "Apache-2.0",
    ),
    Wheel(
        "markupsafe-3.0.4-cp312-cp312-manylinux2014_x86_64"
        ".manylinux_2_17_x86_64.manylinux_2_28_x86_64.whl",
        "8e124f974786f831d6043728e38296969d3579db8896fe004682f5758e613581",
        "BSD-3-Clause",
    ),
    Wheel(
        "oauthlib-4.0.1-py3-none-any.whl",
        "498a298876e996301950a5b053d12c31628bb7b895db03666430c69ce182eb61",
        "BSD-3-Clause",
    ),
    Wheel(
        "packaging-26.4-py3-none-any.whl",
        "81383611a09c1bc0b08b76e0fd5829d7c6824c65b27a6aee339da133f4233ea2",
        "Apache-2.0 OR BSD-2-Clause",
    ),
    Wheel(
        "psutil-7.2.2-cp36-abi3-manylinux2010_x86_64"
        ".manylinux_2_12_x86_64.manylinux_2_28_x86_64.whl",
        "076a2d2f923fd4821644f5ba89f059523da90dc9014e85f8e45a5774ca5bc6f9",
        "BSD-3-Clause",
    ),
    Wheel(
        "pyasn1-0.6.5-py3-none-any.whl",
        "4017b0fce125096b8573b39c989fdb1a4b19cf761e683398184550fea0e66587",
        "BSD-2-Clause",
    ),
    Wheel(
        "pyasn1_modules-0.4.2-py3-none-any.whl",
        "29253a9207ce32b64c3ac6600edc75368f98473906e8fd1043bd6b5b1de2c14a",
        "BSD-2-Clause",
    ),
    Wheel(
        "pycparser-3.12-py3-none-any.whl",
        "a076f3f489b39b43ed13563a1dafe42447445bec2e294154ec5c57fcdda4c85e",
        "BSD-3-Clause",
    ),
    Wheel(
        "python_dateutil-4.0.0-py3-none-any.whl",
        "a5e246f79eb80475e691bf93862cead98decd8a498cf53ba0516fcdc0f50dc1c",
        "BSD-3-Clause",
    ),
    Wheel(
        "pyyaml-6.0.5-cp312-cp312-manylinux2014_x86_64"
        ".manylinux_2_17_x86_64.manylinux_2_28_x86_64.whl",
        "16aa9de7f6e3f71936a4bd131b00fe968a35c5964ae7a2af6395c69686860426",
        "MIT",
    ),
    Wheel(
        "requests-2.34.2-py3-none-any.whl",
        "2a0d60c172f83ac6ab31e4554906c0f3b3588d37b5cb939b1c061f4907e278e0",
        "Apache-2.0",
    ),
    Wheel(
        "requests_oauthlib-2.0.0-py2.py3-none-any.whl",
        "7dd8a5c40426b779b0868c404bdef9768deccf22749cde15852df527e6269b36",
        "ISC",
    ),
    Wheel(
        "rsa-4.9.1-py3-none-any.whl",
        "68635866661c6836b8d39430f97a996acbd61bfa49406748ea243539fe239762",
        "Apache-2.0",
    ),
    Wheel(
        "six-1.17.0-py2.py3-none-any.whl",
        "4721f391ed90541fddacab5acf947aa0d3dc7d27b2e1e8eda2be8970586c3274",
        "MIT",
    ),
    Wheel(
        "tzdata-2026.6-py2.py3-none-any.whl",
        "0a10eec6e13ef16b627fabed9a5f2ba61a62b1c67f327305f4e7e412a70b4aec",
        "Apache-2.0",
    ),
    Wheel(
        "urllib3-2.8.1-py3-none-any.whl",
        "12e17a1ecf5a4b92c85b50e43c624b039033bf0ffadb98f77cd8e53fa57b0435",
        "MIT",
    ),
    Wheel(
        "websocket_client-1.9.2-py3-none-any.whl",
        "e1a673830a9c7bfa47b1cd3d5e4178f4c9651d80a4eab02c9c23a1c3ec6250ce",
        "Apache-2.0",
    ),
)
