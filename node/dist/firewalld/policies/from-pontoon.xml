<?xml version="1.0" encoding="utf-8"?>
<policy target="ACCEPT" priority="-2">
  <short>from-pontoon</short>
  <description>Forwards the packets that pontoon has decrypted. Traffic selectors and access rules have already been applied.</description>
  <ingress-zone name="pontoon"/>
  <egress-zone name="ANY"/>
</policy>
