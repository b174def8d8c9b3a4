<?xml version="1.0" encoding="utf-8"?>
<policy target="ACCEPT" priority="-1">
  <short>to-pontoon</short>
  <description>Forwards packets into the tunnels, including the untracked replies to source NAT that a node relays to another.</description>
  <ingress-zone name="ANY"/>
  <egress-zone name="pontoon"/>
</policy>
