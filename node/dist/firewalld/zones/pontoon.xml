<?xml version="1.0" encoding="utf-8"?>
<zone>
  <short>pontoon</short>
  <description>For pontoon's TUN device. Peers can ping this host, and reach only the services that are added to this zone.</description>
  <forward/>
</zone>
