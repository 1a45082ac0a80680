# Runs the plugin's calls through PVE::Storage, against two mounts of one empty volume:
#
#     LUNFS=/usr/bin/lunfs perl -T plugin.t MOUNT_A MOUNT_B
#
# The last test kills the daemon of MOUNT_B. LUNFS_PVE_MODULES names the directories with Proxmox
# VE's modules, separated by colons; without it, StandIn.pm replaces them. moves.pl has the tests
# with several volumes.

use strict;
use warnings;

use File::Basename qw(dirname);
use File::Spec;
use File::Temp qw(tempdir tempfile);
use IPC::Open2 qw(open2);
use JSON::PP qw(decode_json);
use Test::More;

sub trusted { return $_[0] =~ /^(.*)\z/s && $1 }

my $here = trusted(File::Spec->rel2abs(dirname(__FILE__)));
my ($mount_a, $mount_b) = map { trusted(File::Spec->rel2abs($_)) } @ARGV;
my $modules = trusted($ENV{LUNFS_PVE_MODULES} // '');
our $is_real = $modules ne '';
$ENV{PATH} = trusted(dirname($ENV{LUNFS})) . ':/usr/sbin:/usr/bin:/sbin:/bin';
delete @ENV{qw(IFS CDPATH ENV BASH_ENV)};

our $plugin = 'PVE::Storage::Custom::LunfsPlugin';
unshift @INC, $here, split(/:/, $modules);
$is_real ? require PVE::Storage : require StandIn;
# PVE::Storage has loaded an installed plugin.
if (!$plugin->can('api')) {
    require "$here/../LunfsPlugin.pm";
    $plugin->register() if $is_real;
}

# Storages `n1` and `n2` are one storage as two nodes see it.
my $empty = tempdir(CLEANUP => 1);
my %paths = (n1 => $mount_a, n2 => $mount_b, unmounted => $empty);
my %content = map { $_ => 1 } qw(images rootdir iso vztmpl backup snippets);
our $cfg = { ids => {} };
$cfg->{ids}{$_} = { type => 'lunfs', path => $paths{$_}, content => \%content } for keys %paths;

our $MIB = 1 << 20;

sub pve { my $function = shift; return PVE::Storage->can($function)->($cfg, @_) }

sub alloc { return pve('vdisk_alloc', 'n1', $_[0], $_[2] // 'raw', $_[1], 1024) }

sub on_n2 { return $_[0] =~ s/^n1:/n2:/r }

sub path_of { return scalar(pve('path', @_)) }

sub volids { return [map { $_->{volid} } pve('vdisk_list', @_)->{ $_[0] }->@*] }

sub files_of { opendir(my $dir, "$mount_a/images/$_[0]"); return [sort grep { /\w/ } readdir $dir] }

sub refused {
    my ($reason, @call) = @_;
    local $Test::Builder::Level = $Test::Builder::Level + 1;
    like(eval { pve(@call); 'accepted' } // $@, $reason, "$call[0] is refused: $reason");
}

sub lunfs {
    open(my $output, '-|', 'lunfs', @_, '--json') or die "lunfs: $!";
    return decode_json(join('', <$output>));
}

sub put {
    my ($path, $data, $offset) = @_;
    open(my $file, -e $path ? '+<' : '>', $path) or die "$path: $!";
    seek($file, $offset // 0, 0) && print($file $data) && close($file) or die "$path: $!";
}

sub contents { open(my $file, '<', $_[0]) or die "$_[0]: $!"; local $/; return <$file> }

sub text_of { return contents(path_of(@_)) =~ s/\0+\z//r }

sub stream_of { my $file = tempfile(); syswrite($file, $_[0]); sysseek($file, 0, 0); return $file }

# Proxmox's QEMU with a file open. Returns a function that runs a command, or quits.
sub start_vm_on {
    my $image = 'driver=' . ($_[1] // 'raw') . ",file.locking=off,file.filename=$_[0]";
    my $pid = open2(my $output, my $input, 'qemu-io', '-t', 'none', '--image-opts', $image);
    my $prompt = sub { local $/ = 'qemu-io> '; return scalar(<$output>) // die 'qemu-io ended' };
    $prompt->();
    return sub {
        return close($input) && waitpid($pid, 0) if !@_;
        print $input "$_[0]\n";
        return $prompt->();
    };
}

sub start_vm { return start_vm_on(path_of(@_)) }

# As qemu-server's functions of these names.
sub get_path_and_format { return scalar(PVE::Storage::path($cfg, @_)) }

sub print_drive_commandline_full { return get_path_and_format(@_) }

sub start_swtpm { return pve('map_volume', @_) }

sub vm_start_nolock {
    my ($prepare, $volid, $from) = @_;
    local $ENV{PVE_MIGRATED_FROM} = $from // '';
    pve('activate_volumes', [$volid]);
    return $prepare->($volid);
}

# The file that a VM of a machine version before 10 gets.
sub old_attach { return print_drive_commandline_full(@_) }

# The file that a VM of the newest machine version gets.
sub attach {
    my ($volid, $snap) = @_;
    return old_attach(@_) if !PVE::Storage->can('qemu_blockdev_options');
    return pve('qemu_blockdev_options', $volid, '10.0', { 'snapshot-name' => $snap })->{filename};
}

sub exports {
    return [contents('/proc/self/mounts') =~ m!^\S+ (/run/lunfs-disks\Q$mount_a\E/\S+)!mg];
}

my ($major, $minor) = contents('/proc/sys/kernel/osrelease') =~ /(\d+)\.(\d+)/;
our $has_exports = ($major <=> 6 || $minor <=> 9) >= 0;

# A loaded machine may release a disk late. Calls that must be refused need not wait for that.
$PVE::Storage::Custom::LunfsPlugin::BUSY_ATTEMPTS = 1000;

sub refused_at_once {
    local $PVE::Storage::Custom::LunfsPlugin::BUSY_ATTEMPTS = 1;
    refused(@_);
}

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
    is_deeply([pve('path', $volids[0])], ["$mount_a/images/100/vm-100-disk-0.raw", 100, 'images']);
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

subtest 'preallocation reserves space' => sub {
    local $cfg->{ids}{n1}{preallocation} = 'falloc';
    my $volid = pve('vdisk_alloc', 'n1', 100, 'raw', undef, 1023.5);
    my ($size, undef, $used) = pve('volume_size_info', $volid);
    ok($size == $MIB && $used >= $MIB, 'rounded up and allocated');
    pve('vdisk_free', $volid);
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

subtest 'lunfs takes the snapshots of a running VM' => sub {
    plan skip_all => 'needs the real base class of API 12' if $plugin->api() < 12;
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
    is_deeply(exports(), [], 'tools and containers start none');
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
        local $PVE::Storage::Custom::LunfsPlugin::BUSY_ATTEMPTS = 1;
        local $SIG{__WARN__} = sub { like($_[0], qr/in use/, 'a deactivation only warns') };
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

require "$here/moves.pl";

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
    is_deeply(volids('n1'), [], 'no test has left an image');
};

done_testing();
