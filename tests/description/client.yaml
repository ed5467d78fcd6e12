# Configuration of openapi-python-client.
content_type_overrides:
  application/openmetrics-text: text/plain
# The generated code is only executed, so skip formatting it.
post_hooks: []
