# Configuration of openapi-python-client.
content_type_overrides:
  application/openmetrics-text: text/plain
  application/gzip: application/octet-stream
# The generated code is only executed, so skip formatting it.
post_hooks: []
