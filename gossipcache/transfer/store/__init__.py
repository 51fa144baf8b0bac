"""The on-disk cache of a node: immutable blobs, and the references that name them.

Start with `rows`, which defines both. `store` assembles the parts below, and `recovery` opens it
after a crash.

What is stored:

    catalog          the rows, in a journal, and the lock for changing them
    name_index       the rows by name
    usage_tally      their space, by the reason for keeping them
    files            the content
    sidecars         its digests and manifests
    segments         the parts of it that blobs share
    quota            the space that is left
    borrowed         the charges for files from `import --link`

What is done with it:

    reader           open a blob
    committer        add complete blobs and their references
    download_start   create or resume a partial blob
    download_finish  checkpoint, complete and sync it
    references       change and remove references
    garbage          delete the files that nothing names
    verifier         find a blob's corrupt pieces, with the functions of `integrity`
    rewriter         move a blob to new files
    linker           prepare a file for `export --link`
    link_meter       find out which files users still have links to
"""
