# Calls the plugin as qemu-server does, for `cargo xtask prove proxmox`:
#
#     perl qm.pl MOUNT VMID VARIANT create|configure|start|stop|snapshot|destroy [NODE|SNAPSHOT]
#
# `start` starts swtpm, and prints QEMU's options for the drives, one to a line. The drives are
# those of the VM's configuration, if this node has one.

use strict;
use warnings;

use FindBin qw($Bin);
use JSON::PP;

use lib $Bin;
use StandIn;

do "$Bin/../LunfsPlugin.pm" or die $@;

my ($mount, $vmid, $variant, $action, $argument) = @ARGV;
my $scfg = { path => $mount, 'lunfs-export' => $variant eq 'mount' ? 0 : 1, 'lunfs-guard' => 0 };
my $cfg = { ids => { ds1 => $scfg } };
my $EFI_BYTES = 540672;
my %volids = (
    efidisk0 => "ds1:$vmid/vm-$vmid-disk-0.raw",
    virtio0 => "ds1:$vmid/vm-$vmid-disk-1." . ($variant eq 'qcow2' ? 'qcow2' : 'raw'),
    tpmstate0 => "ds1:$vmid/vm-$vmid-disk-2.raw",
    ide0 => "ds1:$vmid/vm-$vmid-cloudinit.qcow2",
    ide2 => "ds1:iso/install-$vmid.iso",
);
my $config = "/etc/pve/qemu-server/$vmid.conf";
%volids = PVE::Tools::file_get_contents($config) =~ /^(\w+\d): (ds1:[^,\n]+)/mg if -e $config;

# The plugin warns if it falls back to the mount.
local $SIG{__WARN__} = sub { print STDERR @_; exit(1) };

sub run {
    my (@command) = @_;
    system(@command) == 0 or die "'@command' has failed\n";
    return;
}

sub format_of { my ($drive) = @_; return $volids{$drive} =~ /\.qcow2\z/ ? 'qcow2' : 'raw' }

sub path_of { my ($drive) = @_; return scalar(PVE::Storage::path($cfg, $volids{$drive})) }

sub fill_medium {
    my ($drive) = @_;
    my $image = 'file.locking=off,driver=' . format_of($drive) . ',file.filename=' . path_of($drive);
    return run('qemu-io', '--image-opts', '-c', 'write -q -P 7 0 1M', $image);
}

sub allocate {
    my ($drive, $kib) = @_;
    my $name = $volids{$drive} =~ s!.*/!!r;
    return PVE::Storage::vdisk_alloc($cfg, 'ds1', $vmid, format_of($drive), $name, $kib);
}

sub configure {
    my @drives = map { "$_: $volids{$_}" . (/^ide/ ? ',media=cdrom' : '') } sort keys %volids;
    open(my $file, '>', $config) or die "$config: $!\n";
    print $file "$_\n" for 'bios: ovmf', @drives;
    return close($file);
}

sub destroy {
    PVE::Storage::vdisk_free($cfg, $_) for grep { !/iso/ } values %volids;
    return unlink($config);
}

sub create {
    PVE::Storage::activate_storage($cfg, 'ds1');
    my %kib = (efidisk0 => $EFI_BYTES >> 10, virtio0 => 128 << 10, tpmstate0 => 4096);
    allocate($_, $kib{$_}) for sort keys %kib;
    run(qw(qemu-img convert -n -O raw /usr/share/OVMF/OVMF_VARS_4M.fd), path_of('efidisk0'));
    run(qw(truncate -s 1026K), path_of('ide2'));
    fill_medium('ide2');
    return if $variant ne 'qcow2';
    PVE::Storage::vdisk_alloc($cfg, 'ds1', 99, 'qcow2', 'base-99-disk-0.qcow2', $kib{virtio0});
    return run(qw(qemu-img rebase -u -F qcow2 -b ../99/base-99-disk-0.qcow2), path_of('virtio0'));
}

sub get_path_and_format { my ($drive) = @_; return (path_of($drive), format_of($drive)) }

# Before machine version 10.
sub drive {
    my ($drive) = @_;
    my ($path, $format) = get_path_and_format($drive);
    my $more =
        $drive eq 'efidisk0' ? "size=$EFI_BYTES"
        : $drive eq 'virtio0' ? 'cache=none,aio=io_uring,detect-zeroes=on'
        : 'media=cdrom,aio=io_uring';
    return ('-drive', "file=$path,if=none,id=drive-$drive,format=$format,$more,file.locking=off");
}

sub blockdev {
    my ($drive) = @_;
    my $file = PVE::Storage::qemu_blockdev_options($cfg, $volids{$drive}, '10.0', {});
    my @writable = ('read-only' => \0, 'detect-zeroes' => 'on', discard => 'ignore');
    my @common = $drive =~ /^ide/ ? ('read-only' => \1) : @writable;
    my @cache = (cache => { direct => $drive eq 'virtio0' ? \1 : \0, 'no-flush' => \0 });
    my $node = { %$file, @common, @cache, aio => 'io_uring', locking => 'off' };
    $node = { driver => format_of($drive), file => $node, @common, @cache };
    $node->{size} = 0 + $EFI_BYTES if $drive eq 'efidisk0';
    my @names = ('node-name' => "drive-$drive", 'throttle-group' => "throttle-drive-$drive");
    $node = { driver => 'throttle', file => $node, @common, @names };
    return ('-object', "throttle-group,id=throttle-drive-$drive", '-blockdev', encode_json($node));
}

sub start_swtpm {
    my ($is_migration) = @_;
    my $state = 'file://' . PVE::Storage::map_volume($cfg, $volids{tpmstate0});
    my @setup = qw(swtpm_setup --tpm2 --ecc --createek --lock-nvram --runas 0 --not-overwrite);
    run("@setup --tpmstate $state >>logs/swtpm-setup") if !$is_migration;
    run("swtpm socket --tpm2 --tpmstate backend-uri=$state,mode=0600 --terminate --daemon "
        . "--ctrl type=unixio,path=/run/$vmid.swtpm --log file=\$PWD/logs/swtpm >/dev/null 2>&1");
    return ('-chardev', "socket,id=tpmchar,path=/run/$vmid.swtpm");
}

sub vm_start_nolock {
    my ($from) = @_;
    allocate('ide0', 4096) if !-e path_of('ide0');
    fill_medium('ide0') if !$from;
    local $ENV{PVE_MIGRATED_FROM} = $from // '';
    PVE::Storage::activate_volumes($cfg, [values %volids]);
    my $is_old = $variant eq 'drive' || $variant eq 'mount';
    my @options = map { $is_old ? drive($_) : blockdev($_) } qw(efidisk0 ide0 ide2 virtio0);
    print "$_\n" for @options, start_swtpm($from);
    return;
}

my %actions = (
    create => \&create,
    configure => \&configure,
    destroy => \&destroy,
    start => \&vm_start_nolock,
    stop => sub { PVE::Storage::deactivate_volumes($cfg, [values %volids]) },
    snapshot => sub {
        PVE::Storage::volume_snapshot($cfg, $_, $argument) for grep { /\.raw\z/ } values %volids;
    },
);
$actions{$action}->($argument);
