# The part of plugin.t in which containers mount their disks.

use strict;
use warnings;

our ($cfg, $has_exports, $MIB, $mount_a);

pve('activate_storage', $_) for qw(n1 n2);

sub output_of {
    open(my $output, '-|', @_) or die "$_[0]: $!";
    my $text = join('', <$output>);
    close($output) or die "'@_' has failed\n";
    return trusted($text =~ s/\n\z//r);
}

sub query_loopdev { return (output_of('losetup', '--associated', $_[0]) =~ /^([^:]+):/)[0] }

# As pve-container's function of this name. Returns the path that the plugin has mapped.
sub __mountpoint_mount {
    my ($mountpoint, $rootdir) = @_;
    pve('activate_volumes', [$mountpoint->{volume}]);
    my $path = pve('map_volume', $mountpoint->{volume});
    my @read_only = $mountpoint->{ro} ? '-r' : ();
    my $found = query_loopdev($path);
    my $device = $found // output_of('losetup', '--show', '-f', @read_only, $path);
    output_of('mount', @read_only, $device, $rootdir) if $rootdir;
    output_of('losetup', '-d', $device) if !$found;
    return $path;
}

sub new_container {
    my $volid = pve('vdisk_alloc', 'n1', 300, 'raw', undef, 16 << 10);
    output_of('mkfs.ext4', '-q', pve('map_volume', $volid));
    return ($volid, tempdir(CLEANUP => 1));
}

sub stop_container {
    my ($volid, $root) = @_;
    output_of('umount', $root);
    pve('deactivate_volumes', [$volid]);
}

subtest 'a container runs through a restart, grows, and starts on another node' => sub {
    plan skip_all => 'needs Linux 6.9' if !$has_exports;
    my ($volid, $root) = new_container();
    my $path = __mountpoint_mount({ volume => $volid }, $root);
    is($path, '/run/lunfs-disks' . path_of($volid), 'it has an export');
    put("$root/file", 'before');
    lunfs('restart', $mount_a);
    like(eval { __mountpoint_mount({ volume => on_n2($volid) }, $root) } // $@, qr/in use/, 'once');

    pve('volume_resize', $volid, 32 * $MIB, 0);
    my $device = query_loopdev(pve('map_volume', $volid));
    output_of('losetup', '--set-capacity', $device);
    is(output_of('blockdev', '--getsize64', $device), 32 * $MIB, 'pct resize finds its device');
    put("$root/file", 'after', 6);
    stop_container($volid, $root);
    is_deeply(exports(), [], 'its export ends');

    __mountpoint_mount({ volume => on_n2($volid) }, $root);
    is(contents("$root/file"), 'beforeafter', 'with its data');
    stop_container(on_n2($volid), $root);
    ok(output_of('e2fsck', '-fn', pve('map_volume', $volid)), 'pct fsck');
    pve('vdisk_free', $volid);
};

subtest 'a disk that is mounted through the mount keeps its one loop device' => sub {
    my ($volid, $root) = new_container();
    {
        local $cfg->{ids}{n1}{'lunfs-export'} = 0;
        is(__mountpoint_mount({ volume => $volid }, $root), path_of($volid), 'turned off');
    }
    my $second = tempdir(CLEANUP => 1);
    is(__mountpoint_mount({ volume => $volid }, $second), path_of($volid), 'turned on meanwhile');
    output_of('umount', $second);
    stop_container($volid, $root);
    pve('vdisk_free', $volid);
};

subtest 'a device that was never mounted does not prevent a read-only mount' => sub {
    plan skip_all => 'needs Linux 6.9' if !$has_exports;
    my ($volid, $root) = new_container();
    lunfs('attach', path_of($volid), '--loop');
    my $path = __mountpoint_mount({ volume => $volid, ro => 1 }, $root);
    is(output_of('blockdev', '--getro', query_loopdev($path)), 1, 'it is replaced');
    stop_container($volid, $root);
    pve('vdisk_free', $volid);
};

subtest 'containers on two nodes read one disk' => sub {
    my ($volid) = new_container();
    my %roots = map { $_ => tempdir(CLEANUP => 1) } $volid, on_n2($volid);
    __mountpoint_mount({ volume => $_, ro => 1 }, $roots{$_}) for keys %roots;
    ok(-d "$_/lost+found", 'mounted') for values %roots;
    stop_container($_, $roots{$_}) for keys %roots;
    pve('vdisk_free', $volid);
};

1;
