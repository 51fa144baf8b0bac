apiVersion: v2
name: gossipcache
description: A peer-to-peer file cache with one node on every machine.
type: application
version: 0.1.0
appVersion: "0.1.0"
