# The part of plugin.t in which VMs start and migrate. Its last test kills the daemon of MOUNT_B.

use strict;
use warnings;

our ($cfg, $plugin, $is_real, $has_exports, $MIB, $mount_a, $mount_b);

pve('activate_storage', $_) for qw(n1 n2);

subtest 'lunfs takes the snapshots of a running VM' => sub {
    plan skip_all => 'needs the real base class of API 12' if !$is_real || $plugin->api() < 12;
    my $volid = alloc(180);
    is(pve('volume_qemu_snapshot_method', $volid), 'storage', 'not QEMU');
    pve('vdisk_free', $volid);
};

subtest 'a VM gets the mount where it gets no export' => sub {
    my $volid = alloc(181);
    my @warnings;
    local $SIG{__WARN__} = sub { push @warnings, @_ };
    pve('volume_snapshot', $volid, 'one');
    pve('activate_volumes', [$volid], $_) for undef, 'one';
    is(attach($volid, 'one'), path_of($volid, 'one'), 'a snapshot');
    {
        local $cfg->{ids}{n1}{'lunfs-export'} = 0;
        is($_, path_of($volid), 'turned off') for attach($volid), old_attach($volid);
    }
    is_deeply([@warnings, exports()->@*], [], 'these need no warning');
    lunfs('export', 'file', '--read-only', path_of($volid));
    is($_, path_of($volid), 'refused') for attach($volid), old_attach($volid);
    like($warnings[0], qr/attached through the mount: \S/, 'with the reason');
    pve('vdisk_free', $volid);
};

subtest 'media and shared disks are exported to several VMs' => sub {
    plan skip_all => 'needs Linux 6.9' if !$has_exports;
    my @volids = ('n1:iso/a b.iso', alloc(187), alloc(187, 'vm-187-cloudinit.raw'));
    put(path_of($volids[0]), 'x' x 2048);
    lunfs('disk', 'share', path_of($volids[1]));
    for my $volid (@volids) {
        my @vms = map { start_vm_on(vm_start_nolock(\&old_attach, $volid)) } 1, 2;
        is(attach($volid), '/run/lunfs-disks' . path_of($volid), $volid);
        $_->() for @vms;
        pve('vdisk_free', $volid);
    }
    is_deeply(exports(), [], 'deleted with their exports');
};

subtest 'a VM runs and migrates on file exports' => sub {
    plan skip_all => 'needs Linux 6.9' if !$has_exports;
    my $volid = alloc(182);
    my $export = '/run/lunfs-disks' . path_of($volid);
    pve('activate_volumes', [$volid]);
    is_deeply(exports(), [], 'tools start none');
    is($_, $export, 'any machine version') for old_attach($volid), attach($volid);
    my $source = start_vm_on($export);
    like(path_of($volid), qr/^\Q$mount_a/, 'tools keep the mount');
    pve('activate_volumes', [$volid]);
    is(attach($volid), $export, 'qm showcmd');
    pve('volume_snapshot', $volid, 'one');
    pve('volume_resize', $volid, 2 * $MIB, 1);
    $source->('truncate 2M');
    refused_at_once(qr/in use/, @$_)
        for ['vdisk_free', $volid], ['rename_volume', $volid, 183],
        ['volume_snapshot_rollback', $volid, 'one'];
    {
        # It advised `unexport --force`, which would have taken the disk from that VM.
        local $SIG{__WARN__} = sub { fail("a deactivation warns: $_[0]") };
        pve('deactivate_volumes', [$volid]);
    }
    like($source->('write -P 0x31 1M 4k'), qr/wrote 4096/, 'the VM is undisturbed');

    my $incoming = vm_start_nolock(\&attach, on_n2($volid), 'n1');
    is($incoming, '/run/lunfs-disks' . path_of(on_n2($volid)), 'the target has its own');
    my $target = start_vm_on($incoming);
    unlike($target->('read -P 0x31 1M 4k'), qr/fail/, 'and the last write');
    $source->();
    pve('deactivate_volumes', [$volid]);
    is_deeply(exports(), [], 'the export of the source ends');
    like($target->('write -P 0x32 0 4k'), qr/wrote 4096/, 'the target writes');
    $target->();
    pve('deactivate_volumes', [on_n2($volid)]);
    pve('vdisk_free', $volid);
};

# Neither `qm showcmd` nor hot-unplug deactivates a volume.
subtest 'an unused export hinders nothing on its node' => sub {
    plan skip_all => 'needs Linux 6.9' if !$has_exports;
    my $volid = alloc(184);
    pve('volume_snapshot', $volid, 'one');
    for (['volume_snapshot_rollback', 'one'], ['rename_volume', 185], ['vdisk_create_base']) {
        my ($function, @arguments) = @$_;
        isnt(attach($volid), path_of($volid), 'exported');
        $volid = pve($function, $volid, @arguments) // $volid;
        is_deeply(exports(), [], $function);
    }
    isnt(attach($volid), path_of($volid), 'a template is exported for its backup');
    pve('vdisk_free', pve('vdisk_clone', $volid, 186));
    pve('vdisk_free', $volid);
    is_deeply(exports(), [], 'vdisk_free');
};

subtest 'a VM of a dead host starts on another' => sub {
    my ($volid, $plain) = (alloc(190), alloc(190, 'vm-190-cloudinit.raw'));
    my $vm = start_vm(on_n2($volid));
    $vm->($_) for 'write -P 0x31 0 512', 'flush';
    kill('KILL', trusted(lunfs('info', $mount_b)->{pid}));
    pve('activate_volumes', [$volid]);
    is(text_of($volid), '1' x 512, 'with its data');
    $vm->();
    # A dead mount must not look like an empty one.
    # While the kernel's cache answers, it is the lunfs command that fails.
    my $dead = qr/not connected|unreachable|no lunfs volume|cannot reach the daemon/;
    refused($dead, 'vdisk_list', 'n2');
    for my $volname (map { s/^n1://r } $volid, $plain) {
        eval { $plugin->free_image('n2', $cfg->{ids}{n2}, $volname, 0, 'raw') };
        like($@, $dead, 'nor its files like deleted ones');
    }
    pve('vdisk_free', $_) for $volid, $plain;
};

1;
