# Built by build.sh. The navigation follows the manual's index, and the references come from the code; see pages.py.
site_name: Forge Hub
docs_dir: ../../docs
hooks: [pages.py]
extra_css: [style.css]

theme:
  name: material
  font: false # The site loads nothing from other hosts.
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight, toc.integrate]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
      toggle: { icon: material/weather-night, name: Switch to the dark theme }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey
      toggle: { icon: material/weather-sunny, name: Switch to the light theme }

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # The anchors of GitHub, so that one link works in the repository and on the site.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }

plugins:
  - search: # See also search.js, and the weights of pages in pages.py.
      separator: '(?:[\s\-.,:;!?=/()\[\]{}"`''’]|&\w+;)+'
      pipeline: [stopWordFilter, stemmer]
      fields:
        title: { boost: 3 } # With the default of 1000, one word in a heading outweighs all the others.
  - mkdocstrings:
      handlers:
        python:
          paths: [../../python]
          options:
            docstring_style: numpy
            docstring_options: { warnings: false }
            docstring_section_style: list
            extensions: [doctests.py]
            filters: ["!^_"]
            inherited_members: true
            show_root_toc_entry: false
            show_source: false

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
