# The part of plugin.t in which files move between the volumes `a`, `b` and `c`, which it formats:
# first as three storages, and then as one pool. The tests of the pool build on each other.

use strict;
use warnings;

use Cwd qw(realpath);
use File::Path qw(make_path);
use IO::Select;
use POSIX qw(lchown);

our ($cfg, $plugin, $is_real, $has_exports, $MIB);

return 1 if !$has_exports;

my $top = trusted(realpath(tempdir(DIR => dirname($cfg->{ids}{n1}{path}), CLEANUP => 1)));
my ($pool, $tester, $stopped) = ("test$$", $$);
my %common = $cfg->{ids}{n1}->%*;
local $cfg->{ids} = { map { ("s$_" => { %common, path => "$top/$_/pve" }) } qw(a b c) };
no warnings qw(once redefine);
local *PVE::Storage::config = sub { $cfg };

sub command {
    my $said = '';
    my %options = map { $_ => sub { $said .= "$_[0]\n" } } qw(outfunc errfunc);
    die "@_: $said" if PVE::Tools::run_command(['lunfs', @_], %options, noerr => 1);
}

sub up { command('mount', "$top/$_.img", "$top/$_", '--log', "$top/$_.log") for @_ }

sub new_image { return pve('vdisk_alloc', $_[0], $_[1], $_[3] // 'raw', $_[2], 1024) }

sub member_of { return path_of(@_) =~ m!^\Q$top\E/(\w)/! && $1 }

sub image_on { return "$top/$_[0]/pve/images/" . $_[1] =~ s/.*://r }

sub move_to {
    my ($member, $volid) = @_;
    return if member_of($volid) eq $member;
    command('disk', 'move', "/\@$pool/pve/images/" . $volid =~ s/.*://r, "$top/$member");
}

sub listed { return $plugin->list_volumes('sa', $cfg->{ids}{sa}, undef, [@_]) }

sub files_below { return [grep { -l || -f } map { glob("$top/?/pve/$_/{.,}*") } @_] }

END {
    if ($top && $$ == $tester) {
        local $?;
        kill('CONT', $stopped) if $stopped;
        my @exports = contents('/proc/self/mounts') =~ m!^\Q$top\E/\w (/run/lunfs-disks\S+)!mg;
        eval { command('unexport', '--force', $_) } for @exports;
        eval { command('pool', 'remove', '--force', "$top/$_") } for qw(a c b);
        eval { command('unmount', '--force', "$top/$_") } for qw(a b c);
    }
}

for my $volume (qw(a b c)) {
    mkdir("$top/$volume");
    command('format', '--size', '256M', "$top/$volume.img");
    up($volume);
    mkdir("$top/$volume/pve");
    pve('activate_storage', "s$volume");
}

subtest 'a storage outside pools runs no command for them' => sub {
    my ($run, @commands) = \&PVE::Tools::run_command;
    local *PVE::Tools::run_command = sub { push @commands, "@{$_[0]}"; goto &$run };
    my $volid = new_image('sa', 200);
    pve('storage_info');
    vm_start_nolock(\&attach, $volid);
    pve('deactivate_volumes', [$volid]);
    pve('vdisk_free', $volid);
    is_deeply([grep { /^lunfs pool/ } @commands], []);
};

subtest 'a disk that has moved under its VM stays a volume of its storage' => sub {
    my $volid = new_image('sa', 200);
    my $vm = start_vm_on(my $export = vm_start_nolock(\&attach, $volid));
    pve('volume_snapshot', $volid, 'zero');
    pve('activate_volumes', [$volid], 'zero');
    for ([qw(a b)], [qw(b c)]) {
        make_path(dirname(image_on($_->[1], $volid)));
        command('disk', 'move', map { image_on($_, $volid) } @$_);
    }
    $vm->($_) for 'write -P 0x31 0 512', 'flush';
    pve('volume_snapshot', $volid, 'one');
    pve('volume_resize', $volid, 2 * $MIB, 1);
    is(pve('vdisk_list', 'sa')->{sa}[0]{size}, 2 * $MIB, 'listed and resized');
    is(attach($volid), $export, 'the same export');
    ok(!pve('volume_has_feature', 'clone', $volid, 'one'), 'no linked clone on another volume');
    $vm->('write -P 0x32 0 512');
    refused_at_once(qr/in use/, 'vdisk_free', $volid);
    $vm->();
    pve('volume_snapshot_rollback', $volid, 'one');
    is(text_of($volid), '1' x 512, 'rolled back');

    my @aliases = map { $volid =~ s/^sa/$_/r } qw(sb sc);
    $volid = pve('rename_volume', $volid, 201);
    for my $alias (@aliases) {
        is(path_of($alias), path_of($volid), 'a rescan takes a new name for an alias');
        refused(qr/in use as '$volid'/, $_, $alias, 202) for qw(vdisk_free rename_volume);
    }
    for (['a', qr/not mounted/, $aliases[1]], ['c', qr/unreachable/, $volid]) {
        my ($down, $why, $victim) = @$_;
        command('unmount', "$top/$down");
        refused($why, 'vdisk_free', $victim);
        up($down);
    }
    pve('vdisk_free', $volid);
    is_deeply(files_below('images/*'), [], 'the disk, its links and its views are deleted');
};

subtest 'any other link is deleted alone' => sub {
    my ($volid, $link) = (new_image('sb', 203), 'sa:203/vm-203-link.raw');
    for my $owner (0, 61234) {
        make_path(dirname(image_on('a', $link)));
        symlink(path_of($volid), image_on('a', $link)) && lchown($owner, 0, image_on('a', $link));
        is(member_of($link), $owner ? 'a' : 'b', 'only that of root is followed');
        pve('vdisk_free', $link);
        is_deeply(files_below('images/*'), [path_of($volid)], 'the disk stays');
    }
    pve('vdisk_free', $volid);
};

delete $cfg->{ids}->@{qw(sb sc)};
File::Path::remove_tree("$top/b/pve", "$top/c/pve");
my $disk = new_image('sa', 210);
my $export = vm_start_nolock(\&attach, $disk);
my $vm = start_vm_on($export);

subtest 'a storage becomes a pool under its VM' => sub {
    my ($size) = $plugin->status('sa', $cfg->{ids}{sa}, {});
    my $id = lunfs('pool', 'create', $pool, map { "$top/$_" } qw(a b c))->{pools}[0]{id};
    $vm->($_) for 'write -P 0x31 0 512', 'flush';
    pve('volume_snapshot', $disk, 'one');
    pve('activate_volumes', [$disk], 'one');
    move_to('b', $disk);
    # As on another node.
    unlink(trusted("/var/lib/lunfs/pools/$id.members")) or die "$!\n";
    is(member_of($disk), 'b', 'found');
    is(attach($disk), $export, 'the same export');
    is(($plugin->status('sa', $cfg->{ids}{sa}, {}))[0], 3 * $size, 'the sum');
    pve('volume_resize', $disk, 2 * $MIB, 1);
    is(scalar(pve('volume_size_info', $disk)), 2 * $MIB, 'resized');
    refused(qr/already exists/, 'vdisk_alloc', 'sa', 210, 'raw', 'vm-210-disk-0.raw', 1024);

    my ($run, @guarded) = \&PVE::Tools::run_command;
    local *PVE::Tools::run_command = sub { push @guarded, "@{$_[0]}" =~ /--proxmox (.*)/; &$run };
    local $SIG{__WARN__} = sub { unlike($_[0], qr/not guarded/) };
    pve('activate_storage', 'sa');
    is_deeply(\@guarded, [map { "$top/$_/pve/images" } qw(a b c)], 'all members are guarded');
};

subtest 'a pool clones, renames and imports' => sub {
    my $volid = pve('vdisk_clone', $disk, 211, 'one');
    move_to('c', $volid);
    my $base = pve('vdisk_create_base', $volid);
    my $clone = pve('rename_volume', pve('vdisk_clone', $base, 212), 210);
    is($clone . member_of($clone), 'sa:210/vm-210-disk-1.rawc', 'a name that no member has');
    for my $with_snapshots (0, 1) {
        my ($stream, @how) = (scalar(tempfile()), 'raw+size', undef, undef, $with_snapshots);
        pve('volume_export', $stream, $clone, @how);
        sysseek($stream, 0, 0);
        my $copy = pve('volume_import', $stream, $disk, @how, 1);
        is(text_of($copy), '1' x 512, 'imported');
        pve('vdisk_free', $copy);
    }
    my $early = path_of('sa:213/vm-213-cloudinit.raw');
    my $plain = new_image('sa', 213, 'vm-213-cloudinit.raw');
    is(path_of($plain), $early, 'a cloud-init image is where its path was');
    pve('vdisk_free', $_) for $base, $clone, $plain;
    is_deeply(volids('sa'), [$disk], 'deleted');
};

subtest 'a file is listed once at each step of its move' => sub {
    my %files = ('images/214/vm-214-state-x.raw' => sub { pve('vdisk_list', 'sa', 214)->{sa} });
    $files{'template/iso/x.iso'} = sub { listed('iso') };
    for my $name (sort keys %files) {
        my ($from, $to) = map { "$top/$_/pve/$name" } qw(b a);
        make_path(map { dirname($_) } $from, $to);
        for my $step (map({ [$_, '-arriving'] } '', '-leaving', '-left'), ['-left', '']) {
            my @paths = map { ($from, $to)[$_] . $step->[$_] =~ s/-/.lunfs-/r } 0, 1;
            put($_, 'x' x 512) for @paths;
            truncate($paths[1], 1) if !$step->[0];
            my $list = $files{$name}->();
            is_deeply([map { $_->{size} } @$list], [512], "$name @$step");
            ok(-e $paths[0], 'the move goes on');
            is(text_of($list->[0]{volid}), 'x' x 512, 'until the file is used');
            refused(qr/is moving/, 'rename_volume', $list->[0]{volid}, 215)
                if !$step->[0] && $name =~ /^images/;
            unlink(@paths, $from, $to);
        }
    }
};

subtest 'a damaged file hides no other' => sub {
    my @names = ('images/216/vm-216-disk-0.raw', 'images/216/vm-216-disk-1.raw');
    push @names, map { "template/iso/$_.iso" } qw(x y);
    my @paths = map { "$top/c/pve/$_" } @names;
    make_path(map { dirname($_) } @paths);
    put($_, 'x' x 512) for @paths;
    my @inodes = map { (stat($_))[1] + 1 } @paths[0, 2];
    command('unmount', "$top/c");
    put("$top/c.img", 'x' x 4096, $_ * 4096) for @inodes;
    up('c');
    local $SIG{__WARN__} = sub { };
    is_deeply(volids('sa', 216), ['sa:216/vm-216-disk-1.raw'], 'among images');
    is_deeply([map { $_->{volid} } listed('iso')->@*], ['sa:iso/y.iso'], 'among other files');
    is(system('rm', @paths), 0, 'removed');
};

subtest 'a name with two files is refused' => sub {
    my @paths = map { "$top/$_/pve/template/iso/x.iso" } qw(a b);
    put($_, 'x') for @paths;
    refused(qr/two files/, $_, 'sa:iso/x.iso') for qw(path vdisk_free);
    is(unlink(@paths), 2, 'both stay');
};

subtest 'a backup keeps its protection and notes on other members' => sub {
    my @names = map { "vzdump-qemu-100-2026_01_0$_-03_04_05.vma.zst" } 1 .. 3;
    my @backup = ($cfg->{ids}{sa}, 'sa', "backup/$names[0]");
    make_path(map { "$top/$_/pve/dump" } qw(a b c));
    put("$top/a/pve/dump/$_", 'x') && put("$top/b/pve/dump/$_.notes", 'note') for @names;
    put("$top/c/pve/dump/$names[0].protected.lunfs-leaving", '');
    is_deeply([map { $_->{protected} || 0 } listed('backup')->@*], [1, 0, 0], 'listed');
    refused(qr/protected/, 'vdisk_free', "sa:backup/$names[0]");
    if ($is_real) {
        $plugin->prune_backups(@backup[0, 1], { 'keep-last' => 1 }, 100, 'qemu', 0, sub { });
        splice(@names, 1, 1);
        $plugin->update_volume_attribute(@backup, notes => 'new');
        is($plugin->get_volume_attribute(@backup, 'notes'), 'new', 'notes');
        is_deeply([map { $_->{notes} } listed('backup')->@*], [qw(new note)], 'pruned');
        $plugin->update_volume_attribute(@backup, protected => $_) for 0, 1, 0;
    } else {
        unlink("$top/c/pve/dump/$names[0].protected.lunfs-leaving");
    }
    pve('vdisk_free', "sa:backup/$_") for @names;
    is_deeply(files_below('dump'), [], 'deleted with its notes');
};

subtest 'a pool has qcow2 clones, and imports an OVA' => sub {
    plan skip_all => 'needs the real base class' if !$is_real;
    my $base = pve('vdisk_create_base', new_image('sa', 216, undef, 'qcow2'));
    my $taken = image_on(member_of($base) eq 'a' ? 'b' : 'a', '210/vm-210-disk-0.qcow2');
    make_path(dirname($taken));
    put($taken, contents(path_of($base)));
    my $clone = pve('vdisk_clone', $base, 210);
    unlink($taken);
    is($clone, "$base/210/vm-210-disk-1.qcow2", 'a name that no member has');
    start_vm_on(vm_start_nolock(\&attach, $clone), 'qcow2')->();
    refused(qr/linked clones/, 'vdisk_free', $base);
    require PVE::GuestImport;
    my $ova = pve('get_import_dir', 'sa') . '/x.ova';
    system('tar', '-C', dirname(path_of($base)), '-cf', $ova, 'base-216-disk-0.qcow2');
    my $inner = 'sa:import/x.ova/base-216-disk-0.qcow2';
    my $new = PVE::GuestImport::extract_disk_from_import_file($inner, 210, 'sa');
    pve('vdisk_free', $_) for $new, $clone, $base, 'sa:import/x.ova';
};

subtest 'the disks of a member that is down are unreachable, not missing' => sub {
    my ($lost, $other) = map { new_image('sa', $_) } 220, 221;
    move_to('a', $lost);
    move_to('c', $other);
    command('unmount', "$top/a");
    pve('activate_storage', 'sa');
    ok(($plugin->status('sa', $cfg->{ids}{sa}, {}))[3], 'the storage is active');
    start_vm_on(vm_start_nolock(\&attach, $other))->();
    pve('deactivate_volumes', [$other, $lost]);
    refused(qr/unreachable/, $_, $lost) for qw(path volume_size_info vdisk_free);
    refused(qr/unreachable/, 'vdisk_list', 'sa');
    refused(qr/unreachable/, 'vdisk_alloc', 'sa', 220, 'raw', $_, 1024)
        for undef, 'vm-220-disk-0.raw';
    refused(qr/unreachable/, $_, $other, 220) for qw(vdisk_clone rename_volume);
    like(eval { $_->() } // $@, qr/unreachable/, 'other content')
        for sub { listed('backup') }, sub { $plugin->get_subdir($cfg->{ids}{sa}, 'iso') };
    like($plugin->get_subdir($cfg->{ids}{sa}, 'backup'), qr!/[bc]/pve/dump\z!, 'backups go on');
    ok(!-e "$top/a/pve", 'the mount point stays empty');
    up('a');
    pve('vdisk_free', $_) for $lost, $other;
};

subtest 'a storage outlives its first member' => sub {
    move_to('a', $disk);
    put("$top/a/pve/template/iso/\xc3\xa4 %41\\.iso", 'iso');
    symlink("\xc3\xa4 %41\\.iso", "$top/a/pve/template/iso/link.iso");
    my @volids = ($disk, map { new_image('sa', 230, "vm-230-$_.raw") } qw(disk-0 state-x));
    open(my $drain, '-|', 'lunfs', 'pool', 'drain', '--json', "$top/a") or die "$!\n";
    my %seen;
    $seen{ join(' ', volids('sa')->@*, scalar(listed('iso')->@*)) }++
        until IO::Select->new($drain)->can_read(0);
    is_deeply(decode_json(<$drain>)->{obstacles}, [], 'drained');
    close($drain);
    is_deeply([keys %seen], ["@volids 2"], 'all listings meanwhile were equal');
    command(@$_, "$top/a") for ['pool', 'remove'], ['unmount'];

    like($vm->('write -P 0x32 0 512'), qr/wrote/, 'the VM runs');
    $vm->();
    pve('deactivate_volumes', [$disk]);
    is(vm_start_nolock(\&attach, $disk), $export, 'and starts on the same export');
    start_vm_on($export)->();
    pve('volume_snapshot_rollback', $disk, 'one');
    is(text_of($disk), '1' x 512, 'with its snapshot');
    pve('vdisk_free', $_) for @volids, new_image('sa', 231), 'sa:iso/link.iso';
    is_deeply(files_below('images/*'), [], 'views go with their disk');
    my $iso = "sa:iso/\xc3\xa4 %41\\.iso";
    is(text_of($iso), 'iso', 'the target of a link stays');
    is($plugin->get_subdir($cfg->{ids}{sa}, 'iso'), dirname(path_of($iso)), 'uploads join it');
    ok(!-e "$top/a/pve", 'the mount point stays empty');
};

subtest 'a storage on the name of a pool works while a member hangs' => sub {
    $cfg->{ids}{sa}{path} = "/\@$pool/pve";
    $cfg->{ids}{root} = { %common, path => "/\@$pool" };
    pve('activate_storage', 'root');
    pve('vdisk_free', new_image('root', 240));
    my $volid = new_image('sa', 240);
    move_to('b', $volid);
    kill('STOP', $stopped = trusted(lunfs('info', "$top/c")->{pid}));
    is(member_of($volid), 'b', 'found');
    # A whole start takes 20 s, so only the longer run waits for it.
    kill('CONT', $stopped) if !$is_real;
    my $path = vm_start_nolock(\&attach, $volid);
    start_vm_on($path)->();
    kill('CONT', $stopped);
    is($path, "/run/lunfs-disks/\@$pool/pve/images/240/vm-240-disk-0.raw", 'its export');
    pve('vdisk_free', $volid);
    ok(!-e "/\@$pool", 'that name is no directory');
};

1;
