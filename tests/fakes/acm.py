"""A substitute for boto3 for ACM, stored in the JSON file $ACM_FILE. Unlike moto, a reimport keeps the tags."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from types import SimpleNamespace

from cryptography import x509


class FakeAcm:
    def __init__(self, _service, region_name):
        self.file = Path(os.environ["ACM_FILE"])
        self.certificates = json.loads(self.file.read_text())

    def get_paginator(self, _operation):
        pages = [{"CertificateSummaryList": [certificate]} for certificate in self.certificates.values()]
        return SimpleNamespace(paginate=lambda **_filters: pages)

    def get_certificate(self, **request):
        return self.certificates[request["CertificateArn"]]

    list_tags_for_certificate = get_certificate

    def describe_certificate(self, **request):
        return {"Certificate": self.get_certificate(**request)}

    def add_tags_to_certificate(self, **request):
        self.get_certificate(**request).update(request)
        self.file.write_text(json.dumps(self.certificates))

    def import_certificate(self, **request):
        assert not {"Tags", "CertificateArn"} <= request.keys()
        arn = request.setdefault("CertificateArn", f"arn:{len(self.certificates)}")
        leaf = x509.load_pem_x509_certificate(request["Certificate"].encode())
        names = [name.value for name in leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value]
        self.certificates.setdefault(arn, {"InUseBy": ["balancer"]}).update(
            request, SubjectAlternativeNameSummaries=names
        )
        self.file.write_text(json.dumps(self.certificates))
        return {"CertificateArn": arn}


def replace_boto3():
    sys.modules["boto3"] = SimpleNamespace(client=FakeAcm)
    sys.modules["botocore.exceptions"] = SimpleNamespace(BotoCoreError=OSError, ClientError=OSError)
