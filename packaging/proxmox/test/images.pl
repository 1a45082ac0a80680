# The part of plugin.t with storages, images, snapshots and clones.

use strict;
use warnings;

our ($cfg, $plugin, $is_real, $has_exports, $MIB, $mount_a, $mount_b, $empty, %content);

subtest 'the plugin declares itself' => sub {
    ok(${^TAINT}, 'taint mode is on, as in the daemons');
    is($plugin->api(), PVE::Storage->APIVER, 'API version');
    no warnings 'once';
    ok(grep({ $_ eq $plugin->type() } @PVE::Storage::Plugin::SHARED_STORAGE), 'shared');
    ok($plugin->plugindata()->{content}[0]{$_}, "content $_") for sort keys %content;
    ok($plugin->options()->{path}{fixed}, 'options');
    my @own = sort keys $plugin->properties()->%*;
    is_deeply(\@own, [qw(lunfs-export lunfs-guard)], 'its own properties');
};

subtest 'a mounted storage is active' => sub {
    pve('activate_storage', $_) for qw(n1 n2);
    my ($total, $available, $used, $active) = $plugin->status('n1', $cfg->{ids}{n1}, {});
    my $info = lunfs('info', $mount_a);
    is($total, $info->{blocks_total} * 4096, 'size');
    ok($active && $available > 0 && $available + $used <= $total, 'space');
    is($plugin->get_identity($cfg->{ids}{n2}, 'n2'), $info->{volume}, 'identity');
};

subtest 'the FUSE mount of a user is no volume' => sub {
    my $options = 'fd=3,rootmode=40000,user_id=65534,group_id=0';
    is(system("mount -i -t fuse.lunfs -o $options none $empty 3<>/dev/fuse"), 0, 'mounted');
    eval { $plugin->alloc_image('unmounted', $cfg->{ids}{unmounted}, 100, 'qcow2', undef, 1024) };
    like($@, qr/no lunfs volume is mounted/, 'refused');
    is(system('umount', '-ic', $empty), 0, 'unmounted');
};

subtest 'an unmounted storage is not touched' => sub {
    my ($volid, $why) = ('unmounted:100/vm-100-disk-0.raw', qr/no lunfs volume is mounted/);
    is(scalar($plugin->status('unmounted', $cfg->{ids}{unmounted}, {})), undef, 'inactive');
    refused($why, $_, 'unmounted') for qw(activate_storage vdisk_list);
    refused($why, 'vdisk_alloc', 'unmounted', 100, $_, undef, 1024) for qw(raw qcow2);
    refused($why, $_, $volid) for qw(vdisk_free vdisk_create_base volume_size_info);
    refused($why, $_, $volid, 101) for qw(vdisk_clone rename_volume volume_snapshot volume_resize);
    refused($why, 'activate_volumes', [$volid]);
    refused($why, 'volume_import', stream_of(pack('Q<', 512) . 'x' x 512), $volid, 'raw+size');
    # The mount may also vanish after the activation.
    eval { $plugin->alloc_image('unmounted', $cfg->{ids}{unmounted}, 100, 'qcow2', undef, 1024) };
    like($@, $why, 'alloc_image checks again');
    ok(rmdir($empty), 'the mount point stays empty');
};

subtest 'raw images are disks' => sub {
    my @volids = (alloc(100), alloc(100), alloc(100, 'vm-100-named.raw'));
    is_deeply(\@volids, [map { "n1:100/vm-100-$_.raw" } qw(disk-0 disk-1 named)], 'names');
    is_deeply([pve('path', $volids[0])], ["$mount_a/images/100/vm-100-disk-0.raw", 100, $plugin->api() < 17 ? 'images' : 'vm-vol']);
    is(lunfs('disk', 'info', path_of($volids[0]))->{size}, $MIB, 'a disk');
    put(path_of($volids[0]), 'x' x 8192);
    my ($size, $format, $used) = pve('volume_size_info', on_n2($volids[0]));
    ok($size == $MIB && $format eq 'raw' && $used >= 8192 && $used < $MIB, 'size and use');
    is_deeply(volids('n2', 100), [map { on_n2($_) } @volids], 'listed on the other node');
    is_deeply(volids('n1', 101), [], 'listed by owner');
    is_deeply(volids('n1', undef, [$volids[1]]), [$volids[1]], 'listed by ID');

    refused(qr/already exists/, 'vdisk_alloc', 'n1', 100, 'raw', 'vm-100-disk-0.raw', 1024);
    refused(qr/invalid name/, 'vdisk_alloc', 'n1', 100, 'raw', $_, 1024)
        for '../x.raw', 'x.qcow2', '.x.raw', 'x@y.raw';
    refused(qr/not 'subvol'/, 'vdisk_alloc', 'n1', 100, 'subvol', undef, 0);
    refused(qr/invalid size/, 'vdisk_alloc', 'n1', 101, 'raw', undef, 0);
    is(text_of($volids[0]), 'x' x 8192, 'refusals change nothing');

    pve('vdisk_free', $_) for @volids;
    ok(!-e "$mount_b/images/$_", 'no directory is left') for 100, 101;
};

subtest 'VM state and cloud-init volumes are plain files' => sub {
    for my $volid (alloc(100, 'vm-100-cloudinit.raw'), alloc(100, 'vm-100-state-one.raw')) {
        is_deeply(lunfs('disk', 'list', "$mount_a/images")->{disks}, [], 'no disk');
        is(scalar(pve('volume_size_info', $volid)), $MIB, 'size');
        ok(!pve('volume_has_feature', 'snapshot', $volid), 'no snapshots');
        my $vm = start_vm($volid);
        ok(eval { pve('activate_volumes', [on_n2($volid)]); 1 }, 'a migration may open it');
        $vm->();
        pve('vdisk_free', $volid);
        ok(!eval { pve('volume_size_info', $volid) }, 'no size once it is gone');
    }
};

subtest 'an anchored disk outlives the VM whose ID it bears' => sub {
    my $volid = alloc(109);
    lunfs('disk', 'share', '--anchor', path_of($volid));
    ok(!pve('volume_has_feature', $_, $volid), "no $_") for qw(snapshot clone copy template);
    refused(qr/anchored.*--undo/, 'vdisk_free', $volid);
    lunfs('disk', 'share', '--undo', path_of($volid));
    pve('vdisk_free', $volid);
};

subtest 'snapshots are rolled back in any order, read, cloned and deleted' => sub {
    my $volid = alloc(110);
    ok(pve('volume_has_feature', $_, $volid), $_) for qw(snapshot clone copy template rename);
    ok(pve('volume_has_feature', $_, $volid, 'one', 1), "$_ of a snapshot") for qw(clone copy);
    ok(!pve('volume_has_feature', $_, $volid, undef, 1), "no $_") for qw(clone replicate);
    ok(pve('volume_snapshot_needs_fsfreeze', $volid), 'containers are frozen');
    my $began = time;
    for my $snap (qw(one two)) {
        put(path_of($volid), $snap);
        pve('volume_snapshot', $volid, $snap);
    }
    refused(qr/already/, 'volume_snapshot', $volid, 'one');
    refused(qr/invalid snapshot name/, 'volume_snapshot', $volid, 'x@y');
    my $info = pve('volume_snapshot_info', $volid);
    is_deeply([sort keys %$info], [qw(one two)], 'listed');
    ok($info->{one}{timestamp} >= $began - 1 && $info->{one}{timestamp} <= time, 'time');

    refused(qr/no snapshot 'six'/, 'volume_rollback_is_possible', $volid, 'six');
    for my $snap (qw(one two)) {
        pve('volume_snapshot_rollback', $volid, $snap);
        is(text_of($volid), $snap, "rolled to $snap");
    }
    my $clone = pve('vdisk_clone', on_n2($volid), 111, 'one');
    pve('activate_volumes', [$volid], 'one') for 1, 2;
    is(text_of($volid, 'one'), 'one', 'a snapshot has a path');
    is(pve('map_volume', $volid, 'one'), path_of($volid, 'one'), 'also for a container');
    is_deeply(volids('n1', 110), [$volid], 'which is not listed');
    pve('deactivate_volumes', [$volid], 'one');
    is(files_of(110)->@*, 1, 'and ends with the deactivation');

    # Proxmox VE does not always deactivate, and an administrator may reuse the name.
    pve('activate_volumes', [$volid], 'one');
    my @delete = ('lunfs', 'snapshot', 'delete', path_of($volid) . '@one');
    PVE::Tools::run_command(\@delete, outfunc => sub { }, errfunc => \&diag);
    pve('volume_snapshot', $volid, 'one');
    pve('activate_volumes', [$volid], $_) for qw(one two);
    is(text_of($volid, 'one'), 'two', 'a leftover path is not used');
    pve('volume_snapshot_delete', $volid, 'one');
    is(files_of(110)->@*, 2, 'only the path of the other snapshot stays');
    {
        local $SIG{__WARN__} = sub { like($_[0], qr/no snapshot 'one'/, 'a repetition warns') };
        pve('volume_snapshot_delete', $volid, 'one');
    }
    pve('vdisk_free', $volid);
    ok(!-e "$mount_a/images/110", 'all goes with the disk');
    is(text_of($clone), 'one', 'the clone stays');
    pve('vdisk_free', $clone);
};

subtest 'linked clones outlive their template' => sub {
    my $volid = alloc(120);
    put(path_of($volid), 'old');
    my $plain_clone = pve('vdisk_clone', $volid, 123);
    my $base = pve('vdisk_create_base', $volid);
    is($base, 'n1:120/base-120-disk-0.raw', 'renamed');
    refused(qr/base already/, 'vdisk_create_base', $base);
    ok(!pve('volume_has_feature', $_, $base), "no $_") for qw(template snapshot rename);
    my $snapshot_id = sub { pve('volume_snapshot_info', $base)->{__base__}{id} };
    my @clones = pve('vdisk_clone', $base, 121);
    my $first = $snapshot_id->();
    push @clones, pve('vdisk_clone', on_n2($base), 121);
    is_deeply(\@clones, ['n1:121/vm-121-disk-0.raw', 'n2:121/vm-121-disk-1.raw'], 'names');
    ok($first && $snapshot_id->() eq $first, 'clones share one snapshot');
    put(path_of($base), 'new');
    push @clones, pve('vdisk_clone', $base, 122), $plain_clone;
    put(path_of($clones[0]), 'own');
    is(text_of($base), 'new', 'a clone does not change the template');
    pve('vdisk_free', $base);
    is_deeply([map { text_of($_) } @clones], [qw(own old new old)], 'contents');
    pve('vdisk_free', $_) for @clones;
};

subtest 'a renamed disk keeps its snapshots and replaces nothing' => sub {
    my ($volid, $other) = (alloc(130), alloc(131));
    put(path_of($volid), 'kept');
    pve('volume_snapshot', $volid, 'one');
    pve('activate_volumes', [$volid], 'one');
    refused(qr/already exists/, 'rename_volume', $volid, 131, 'vm-131-disk-0.raw');
    my $renamed = pve('rename_volume', $volid, 131);
    is($renamed, 'n1:131/vm-131-disk-1.raw', 'the next free name');
    ok(!-e "$mount_a/images/130", 'nothing stays behind');
    pve('activate_volumes', [$renamed], 'one');
    is(text_of($renamed, 'one'), 'kept', 'the snapshot');
    refused(qr/does not exist/, 'rename_volume', $volid, 132);
    ok(!eval { $plugin->rename_snapshot($cfg->{ids}{n1}, 'n1', '131/x.raw', 'one', 'two'); 1 });
    pve('vdisk_free', $_) for $renamed, $other;
};

subtest 'a running VM is snapshotted and resized, and keeps its disk' => sub {
    my $volid = alloc(140);
    pve('activate_volumes', [$volid]);
    my $vm = start_vm($volid);
    like($vm->('write -P 0x31 0 4k'), qr/wrote 4096/, 'the VM writes');
    pve('activate_volumes', [$volid]);
    is(pve('vdisk_list', 'n2', 140)->{n2}[0]{size}, $MIB, 'the other node lists it');
    pve('volume_snapshot', $volid, $_) for qw(one two);
    pve('volume_resize', $volid, 2 * $MIB, 1);
    $vm->('truncate 2M');
    like($vm->('write -P 0x32 1M 4k'), qr/wrote 4096/, 'the VM uses the new space');
    refused(qr/would be lost/, 'volume_resize', $volid, $MIB, 1);
    pve('volume_snapshot_delete', $volid, 'two', 1);
    ok(pve('volume_rollback_is_possible', $volid, 'one'), 'asked before the VM is stopped');
    for my $seen ($volid, on_n2($volid)) {
        refused_at_once(qr/uses the disk|in use/, 'volume_snapshot_rollback', $seen, 'one');
        refused_at_once(qr/uses the disk|in use/, 'vdisk_free', $seen);
    }
    unlike($vm->('read -P 0x32 1M 4k'), qr/fail/, 'the VM is undisturbed');
    $vm->();

    pve('activate_volumes', [on_n2($volid)]);
    pve('volume_snapshot_rollback', on_n2($volid), 'one');
    is(contents(path_of(on_n2($volid))), '1' x 4096 . "\0" x ($MIB - 4096), 'contents and size');
    pve('volume_resize', $volid, 3 * $MIB, 0);
    is(scalar(pve('volume_size_info', $volid)), 3 * $MIB, 'resized while stopped');
    pve('vdisk_free', $volid);
};

for my $format (qw(raw qcow2)) {
    subtest "only a migration takes a $format image from its VM" => sub {
        for my $is_exported (0, $has_exports || ()) {
            local $cfg->{ids}{n1}{'lunfs-export'} = $is_exported;
            local $cfg->{ids}{n2}{'lunfs-export'} = $is_exported;
            my $volid = alloc(145, "vm-145-disk-0.$format", $format);
            my $source = start_vm_on(vm_start_nolock(\&attach, $volid), $format);
            for my $seen ($volid, on_n2($volid)) {
                ok(!eval { vm_start_nolock(\&attach, $seen) }, 'no second VM');
                like($@, qr/in use by the VM of process[^{]*\z/, 'says why');
                ok(!open(my $tool, '+<', path_of($seen)) && !unlink(path_of($seen)), 'no tool');
            }
            start_vm_on(vm_start_nolock(\&attach, on_n2($volid), 'n1'), $format)->();
            pve('deactivate_volumes', [on_n2($volid)]);
            like($source->('write -P 0x31 0 4k'), qr/wrote/, 'after a cancel, the source goes on');
            $source->('flush');
            my $target = start_vm_on(vm_start_nolock(\&old_attach, on_n2($volid), 'n1'), $format);
            unlike($target->('read -P 0x31 0 4k'), qr/fail/, 'the target has the last write');
            like($target->('write -P 0x32 0 4k'), qr/wrote/, 'and writes before the source exits');
            $target->();
            pve('deactivate_volumes', [on_n2($volid)]);
            like($source->('write -P 0x33 0 4k'), qr/failed/, 'the source never writes again');
            $source->();
            pve('deactivate_volumes', [$volid]);
            my $again = start_vm_on(vm_start_nolock(\&attach, $volid), $format);
            unlike($again->($_), qr/fail/, 'the next start') for 'read -P 0x32 0 4k', 'write 0 4k';
            $again->();
            pve('vdisk_free', $volid);
        }
    };
}

subtest 'the web interface is offered qcow2 only on request' => sub {
    my $offered = sub {
        my $info = PVE::Storage::storage_info({ ids => { n1 => $cfg->{ids}{n1} } }, undef, 1);
        return [sort keys $info->{n1}{format}[0]->%*];
    };
    is_deeply($offered->(), ['raw'], 'by default');
    ok($plugin->get_formats($cfg->{ids}{n1})->{valid}{qcow2}, 'all others may use it');
    return if $is_real && $plugin->api() < 12;
    local $cfg->{ids}{n1}{format} = 'qcow2';
    is_deeply($offered->(), ['qcow2', 'raw'], 'on request');
};

subtest 'without an export, the state of a TPM gets a block device' => sub {
    plan skip_all => 'no loop devices' if !-w '/dev/loop-control';
    local $cfg->{ids}{n1}{'lunfs-export'} = 0;
    local $cfg->{ids}{n2}{'lunfs-export'} = 0;
    my $tpm = pve('vdisk_alloc', 'n1', 150, 'raw', undef, 4096);
    is(pve('map_volume', $tpm), path_of($tpm), 'containers need none');
    lunfs('disk', 'share', path_of($tpm));
    eval {
        my $device = vm_start_nolock(\&start_swtpm, $tpm);
        ok(-b $device, 'a device');
        put($device, 'old');
        put(vm_start_nolock(\&start_swtpm, on_n2($tpm), 'n1'), 'key');
        # swtpm saves its state when the source exits.
        put($device, 'old');
    };
    is($@, '', 'it works');
    pve('deactivate_volumes', [$tpm, on_n2($tpm)]);
    is(text_of($tpm), 'key', 'the state is that of the target');
    pve('vdisk_free', $tpm);
};

subtest 'a stream is imported whole or not at all' => sub {
    my $volid = alloc(160);
    put(path_of($volid), 'old');
    pve('volume_snapshot', $volid, 'one');
    put(path_of($volid), 'end', $MIB - 3);
    for my $call (qw(volume_export_formats volume_import_formats)) {
        is_deeply([pve($call, $volid, 'one', undef, 0)], ['raw+size'], $call);
        is_deeply([pve($call, $volid, undef, 'one', 0)], [], 'not incrementally');
    }
    my $export = sub {
        my ($file, $name) = tempfile(UNLINK => 1);
        pve('volume_export', $file, $volid, 'raw+size', $_[0], undef, 0);
        return contents($name);
    };
    my ($now, $before) = ($export->(undef), $export->('one'));
    ok($now eq pack('Q<', $MIB) . contents(path_of($volid)), 'the current state');
    ok($before eq pack('Q<', $MIB) . 'old' . "\0" x ($MIB - 3), 'a snapshot');
    my @with_snapshots = ('raw+size', undef, undef, 1);
    my ($file, $name) = tempfile(UNLINK => 1);
    pve('volume_export', $file, $volid, @with_snapshots);
    my $cut = stream_of(substr(contents($name), 0, -50));
    refused(qr/truncated/, 'volume_import', $cut, $volid, @with_snapshots, 1);
    my $whole = pve('volume_import', stream_of(contents($name)), $volid, @with_snapshots, 1);
    ok(contents(path_of($whole)) eq contents(path_of($volid)), 'with snapshots');
    pve('volume_snapshot_rollback', $whole, 'one');
    ok(pack('Q<', $MIB) . contents(path_of($whole)) eq $before, 'its snapshot');
    pve('vdisk_free', $whole);

    my @raw = ('raw+size', undef, undef, 0);
    refused(qr/already exists/, 'volume_import', stream_of($before), $volid, @raw, 0);
    refused($_->[0], 'volume_import', stream_of($_->[1]), $volid, @raw, 1)
        for [qr/no header/, 'x'], [qr/ends before/, substr($now, 0, -1)], [qr/longer/, "${now}x"];
    is_deeply(files_of(160), ['vm-160-disk-0.raw'], 'nothing is left of them');
    my $copy = pve('volume_import', stream_of($now), $volid, @raw, 1);
    is($copy, 'n1:160/vm-160-disk-1.raw', 'renamed');
    ok(contents(path_of($copy)) eq contents(path_of($volid)), 'equal');
    cmp_ok(lunfs('disk', 'info', path_of($copy))->{allocated}, '<', $MIB, 'a thin disk');
    pve('vdisk_free', $_) for $volid, $copy;
};

subtest 'qcow2 images are files as in a directory' => sub {
    plan skip_all => 'needs the real base class' if !$is_real;
    my $volid = alloc(170, undef, 'qcow2');
    my $qemu_io = sub { system('qemu-io', '-f', 'qcow2', '-c', $_[1], path_of($_[0])) == 0 };
    ok($qemu_io->($volid, 'write -q -P 1 0 4k'), 'written');
    ok(pve('volume_has_feature', 'snapshot', $volid), 'snapshots');
    pve('volume_snapshot', $volid, 'one');
    ok($qemu_io->($volid, 'write -q -P 2 0 4k'), 'overwritten');
    pve('volume_snapshot_rollback', $volid, 'one');
    pve('volume_snapshot_delete', $volid, 'one');
    pve('volume_resize', $volid, 2 * $MIB, 0);
    is_deeply([(pve('volume_size_info', $volid))[0, 1]], [2 * $MIB, 'qcow2'], 'resized');

    my ($stream, @qcow2) = (scalar(tempfile()), 'qcow2+size', undef, undef, 1);
    is_deeply([pve('volume_export_formats', $volid, undef, undef, 1)], ['qcow2+size'], 'stream');
    pve('volume_export', $stream, $volid, @qcow2);
    sysseek($stream, 0, 0);
    my $copy = pve('volume_import', $stream, 'n1:172/vm-172-disk-0.qcow2', @qcow2, 0);

    my $base = pve('vdisk_create_base', $volid);
    my $clone = pve('rename_volume', pve('vdisk_clone', $base, 171), 173);
    is($clone, 'n1:170/base-170-disk-0.qcow2/173/vm-173-disk-0.qcow2', 'names its base');
    is_deeply(volids('n1', 173), [$clone], 'listed');
    ok($qemu_io->($_, 'read -q -P 1 0 4k'), 'contents') for $clone, $copy;
    refused(qr/still in use by linked clones/, 'vdisk_free', $base);
    pve('vdisk_free', $_) for $clone, $copy, $base;
};

subtest 'other content is as in a directory' => sub {
    plan skip_all => 'needs the real base class' if !$is_real;
    my $backup = 'n1:backup/vzdump-qemu-100-2026_01_02-03_04_05.vma.zst';
    my @volids = ($backup, 'n1:iso/debian.iso', 'n1:snippets/x.yaml', 'n1:vztmpl/debian.tar.zst');
    put(path_of($_), 'x' x 512) for @volids;
    pve('activate_volumes', \@volids);
    is_deeply([map { $_->{volid} } pve('volume_list', 'n1')->@*], \@volids, 'listed');
    my @backup = ($cfg->{ids}{n1}, split(/:/, $backup));
    $plugin->update_volume_attribute(@backup, protected => 1);
    refused(qr/protected/, 'vdisk_free', $backup);
    $plugin->update_volume_attribute(@backup, protected => 0);
    pve('vdisk_free', $_) for @volids;
    is_deeply(pve('volume_list', 'n1'), [], 'deleted');
};

1;
