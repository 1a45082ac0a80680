<!-- A directory pool on a lunfs volume that is mounted at /mnt/ds1. See docs/libvirt.md. -->
<pool type='dir'>
  <name>ds1</name>
  <target>
    <path>/mnt/ds1/pool</path>
    <permissions>
      <mode>0711</mode>
    </permissions>
  </target>
</pool>
