# `mkdocs build` turns the manual into a searchable site. It needs Debian's packages mkdocs and mkdocs-material.
# The hooks take the navigation from docs/README.md.
site_name: Bulkhead
site_dir: target/site
strict: true
# MkDocs does not rewrite links to files without an extension, such as a Dockerfile, so pages must keep their directories.
use_directory_urls: false
hooks: [docs/mkdocs_hooks.py]

theme:
  name: material
  font: false # the default fonts are loaded from Google

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # GitHub's anchors, which tests/lint checks links against.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
