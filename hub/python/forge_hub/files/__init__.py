"""Moving files: resumable transfers, inputs, outputs, and the files that must not travel."""
