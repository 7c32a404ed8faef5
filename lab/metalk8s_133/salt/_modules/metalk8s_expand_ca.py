"""Stands in for this project's module of the same name, which needs Salt's ``x509_v2``."""


def sign(public_keys, **kwargs):
    """Sign the certificates of the minion that has sent this request through the master."""
    arguments = {"public_keys": public_keys, "__pub_id": kwargs.get("__pub_id", "")}
    pillar = {"x509_signing_policies": __pillar__["x509_signing_policies"]}
    return __salt__["lab_library.call"]("_modules/metalk8s_expand_ca.py", "sign", arguments, pillar)
