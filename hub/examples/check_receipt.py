"""Checks a receipt with a public DSSE library, and prints what it states. It needs nothing of Forge Hub.

pip install 'securesystemslib[crypto]'
python check_receipt.py j1842.receipt.json ca.pem
"""

import json
import sys
from pathlib import Path

from cryptography import x509
from securesystemslib.dsse import Envelope
from securesystemslib.exceptions import VerificationError
from securesystemslib.signer import SSlibKey

receipt, certificates = (Path(name).read_bytes() for name in sys.argv[1:])
envelope = Envelope.from_dict(json.loads(receipt))
# A key ID is only a hint, so offer every certificate under each ID.
keys = [
    SSlibKey.from_crypto(certificate.public_key(), keyid=keyid)
    for certificate in x509.load_pem_x509_certificates(certificates)
    for keyid in envelope.signatures
]
try:
    envelope.verify(keys, threshold=1)
except VerificationError:
    sys.exit("the signature is invalid")

statement = json.loads(envelope.payload)
if (envelope.payload_type, statement["predicateType"]) != ("application/vnd.in-toto+json", "urn:forge-hub:receipt:v1"):
    sys.exit("this is not a receipt")
print(json.dumps(statement["predicate"], indent=2))
