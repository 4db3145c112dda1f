"""The secrets for the Certificates of the chart, issued with OpenSSL because this Kubernetes has no cert-manager."""

import json

import yaml
from release import ROOT, Release, run

NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")


class Certificates:
    """The Certificates and Issuers that the chart renders with `values`. The files are in the folder of the release."""

    def __init__(self, release: Release, values: dict) -> None:
        self._release = release
        command = ["helm", "template", ROOT / "deploy/chart", "--show-only=templates/certificates.yaml", "--values=-"]
        items = list(yaml.safe_load_all(run(*command, input=json.dumps(values))))
        self._issuers = {item["metadata"]["name"]: item["spec"] for item in items if item["kind"] == "Issuer"}
        self._specs = [item["spec"] for item in items if item["kind"] == "Certificate"]
        [authority] = [spec for spec in self._specs if spec.get("isCA")]
        self._issue(authority)
        self.renew()

    def renew(self) -> None:
        """Replaces all keys and certificates except those of the authority."""
        for spec in self._specs:
            if not spec.get("isCA"):
                self._issue(spec)

    def current(self, secret: str) -> str:
        """Returns the newest certificate of a secret."""
        return (self._release.folder / f"{secret}.crt").read_text()

    def _issue(self, spec: dict) -> None:
        key = self._release.folder / f"{spec['secretName']}.key"
        certificate = key.with_suffix(".crt")
        days = int(spec["duration"].removesuffix("h")) // 24
        command = ["openssl", "req", "-x509", *NEW_KEY, "-keyout", key, "-out", certificate]
        command += ["-subj", f"/CN={spec['commonName']}", "-days", str(days)]
        command += ["-addext", f"basicConstraints=critical,CA:{'TRUE' if spec.get('isCA') else 'FALSE'}"]
        issuer = self._issuers[spec["issuerRef"]["name"]]
        if "selfSigned" in issuer:
            authority = certificate
        else:
            authority = self._release.folder / f"{issuer['ca']['secretName']}.crt"
            names = [f"URI:{uri}" for uri in spec["uris"]] + [f"DNS:{name}" for name in spec.get("dnsNames", [])]
            usages = [usage.replace(" auth", "Auth") for usage in spec["usages"] if usage.endswith(" auth")]
            command += ["-CA", authority, "-CAkey", authority.with_suffix(".key")]
            command += ["-addext", f"subjectAltName={','.join(names)}", "-addext", f"extendedKeyUsage={','.join(usages)}"]
        run(*command)

        files = {"ca.crt": authority.read_text(), "tls.crt": certificate.read_text(), "tls.key": key.read_text()}
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": spec["secretName"]}, "stringData": files}
        self._release.kubectl("apply", "--filename=-", input=json.dumps(secret))
