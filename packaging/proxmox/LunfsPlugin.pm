# Proxmox VE storage plugin for a mounted lunfs volume, or a pool of them. Its place is
# /usr/share/perl5/PVE/Storage/Custom/LunfsPlugin.pm; docs/proxmox.md is its manual.
#
# The storage is a directory storage whose raw images are lunfs disks. All other content is plain
# files, left to the base class.
#
# A file's *name* is the storage's path with the file's place in the layout. It never changes, and
# gives the export its path. In a pool, or behind the link of a move, the file is elsewhere.
#
# Invariants:
# - A name of a pool is missing only if all members say so. Otherwise the call dies.
# - Nothing is created, deleted or listed unless the path is on a lunfs mount.
# - A disk is never read to describe it, as qemu-img would: that stalls its VM on another host.
# - A new or changed name is durable before Proxmox VE records it.
# - Only a guest gets the path of a file export, which ends by itself when it is unused. Tools get
#   the file on the mount, and so does a guest whose export cannot start.
# - Nothing is waited for under Proxmox's lock of the storage, which all nodes share.
# - QEMU takes no image locks here, so each VM is announced before it opens an image of its own.

package PVE::Storage::Custom::LunfsPlugin;

use strict;
use warnings;

use Cwd qw(realpath);
use Digest::SHA qw(sha256_hex);
use Errno qw(ENOENT);
use Fcntl qw(O_RDONLY O_WRONLY SEEK_SET);
use File::Basename qw(basename dirname);
use File::Path qw(make_path);
use File::Spec;
use File::Temp;
use IO::Handle;
use JSON::PP;
use List::Util qw(any first sum0 uniq);
use POSIX qw(ceil);
use Time::HiRes qw(CLOCK_MONOTONIC clock_gettime sleep);
use Time::Local qw(timegm);

use PVE::Storage;
use PVE::Tools;

use base qw(PVE::Storage::DirPlugin);

# The newest version of the storage API that the plugin implements.
my $API_MAX = 17;
# The snapshot of a template that linked clones start from.
my $BASE_SNAPSHOT = '__base__';
# The size that Proxmox VE gives to the state of a TPM. On other storages, swtpm shrinks it.
my $TPM_BYTES = 4 << 20;
# Streams are copied, and searched for zeroes, in these units.
my $CHUNK_BYTES = 64 << 10;
# Longer than a command waits for a hung daemon: its message says more.
my $COMMAND_SECONDS = 150;
# The values of `disk create --format` by the storage's `preallocation`.
my %ALLOCATION = (falloc => 'lazy', full => 'eager');
# A disk's file export is at its path below this directory.
my $EXPORTS = '/run/lunfs-disks';
# The functions of qemu-server that pass the result of `path` to a VM.
my @ATTACHES_DRIVE = qw(get_path_and_format print_drive_commandline_full
    print_ovmf_drive_commandlines qemu_drive_mirror attach_fleecing_images);
# The images that no VM writes as a disk. They never get snapshots.
my $AUXILIARY = qr!/vm-\d+-(?:cloudinit\.|state-)!;
# The records of the pools that this node has seen.
my $KNOWN_POOLS = '/var/lib/lunfs/pools';
# A move within a pool appends these to the name of its original, and of its copy.
my @ORIGINAL = qw(.lunfs-leaving .lunfs-left);
my @COPY = qw(.partial .lunfs-arriving);
# The most links, or steps of moves, that one lookup follows.
my $HOPS_MAX = 16;
# How long a deleted disk waits for a backup or a transfer that reads it, in seconds.
my $READER_SECONDS = 24 * 3600;

# A stopped VM's disk is released asynchronously, and tried again for this long.
our $BUSY_SECONDS = 3;
# Set while the lock of a storage is held. `is_busy`: the call should be repeated. `afterwards`: a
# function with the slow part of the call.
our $LOCK;

# The lunfs command

# Returns the output of a command, and its error message if it has failed. Dies if it has not ended
# by itself, since it may have done its work then.
my sub run {
    my (@command) = @_;
    my ($output, $errors) = ('', '');
    # Preallocation takes as long as it takes, and its job would outlive a killed command.
    my $is_job = "@command" =~ /^\S+ disk create .* --format (?:lazy|eager)\b/;
    my %options = (
        outfunc => sub { $output .= "$_[0]\n" },
        errfunc => sub { $errors .= "$_[0]\n" },
        timeout => $is_job ? undef : $COMMAND_SECONDS,
    );
    local $@;
    return ($output, undef) if eval { PVE::Tools::run_command(\@command, %options); 1 };
    die "$errors$@" if $@ !~ /exit code \d+$/;
    return ($output, $errors || $@);
}

# With --json, the last line repeats the error for programs.
my sub message_of { return $_[0] =~ s/\n\K\{.*\}\n\z//r }

my sub run_or_die {
    my ($output, $error) = run(@_);
    die message_of($error) if $error;
    return $output;
}

my sub lunfs { return run_or_die('lunfs', @_) }

my sub lunfs_json { return JSON::PP->new->decode(lunfs(@_, '--json')) }

# The bytes of a path that lunfs has printed. Also untaints.
my sub decode_path {
    my ($path) = $_[0] =~ m!^(/.*)\z!s or die "lunfs printed an unexpected path\n";
    utf8::downgrade($path);
    return $path =~ s/\0([0-9a-f]{2})/chr(hex($1))/ger;
}

# Repeats $attempt while it returns a reason, then dies with that. Under the lock of a storage,
# `cluster_lock_storage` repeats the whole call instead.
my sub retry_while_busy {
    my ($attempt) = @_;
    my $deadline = clock_gettime(CLOCK_MONOTONIC) + $BUSY_SECONDS;
    while (defined(my $reason = $attempt->())) {
        $LOCK->{is_busy} = 1 if $LOCK;
        die $reason if $LOCK || clock_gettime(CLOCK_MONOTONIC) >= $deadline;
        sleep(0.1);
    }
}

# Runs a command that needs an unused disk. Such refusals change nothing.
my sub lunfs_when_unused {
    my (@arguments) = @_;
    retry_while_busy(sub {
        my (undef, $error) = run('lunfs', @arguments);
        die $error if $error && $error !~ /is in use|is locked|uses the disk/;
        return $error;
    });
}

# The mount and its files

# The type and the point, with a final slash. Reads only the mount table, which cannot hang.
my sub mount_of {
    my ($path) = @_;
    open(my $table, '<', '/proc/self/mountinfo') or die "cannot read the mount table: $!\n";
    my ($longest, $type) = ('', '');
    while (my $line = <$table>) {
        my ($point, $found, $options) = $line =~ /^(?:[^ ]+ ){4}([^ ]+) .*? - ([^ ]+) [^ ]* (.*)/
            or next;
        # Any user can make a FUSE mount with any subtype.
        $found =~ s/^fuse\..*/fuse/ if ",$options," !~ /,user_id=0,/;
        $point =~ s/\\([0-7]{3})/chr(oct($1))/ge;
        $point =~ s!/?$!/!;
        next if index("$path/", $point) != 0 || length($point) < length($longest);
        ($longest, $type) = ($point, $found);
    }
    return ($type, $longest);
}

my sub is_mounted { return (mount_of($_[0]))[0] eq 'fuse.lunfs' }

my sub assert_mounted {
    my ($path) = @_;
    die "no lunfs volume is mounted at '$path'; nothing was done: mount it, and give "
        . "the storage a path without symbolic links\n"
        if !is_mounted($path);
}

# Unlike -e, does not take a dead mount for an empty one. That may answer from the kernel's cache
# for a second, so success does not prove that the mount is alive.
my sub exists_or_die {
    my ($path) = @_;
    return 1 if lstat($path);
    return 0 if $! == ENOENT;
    die "cannot access '$path': $!\n";
}

my sub names_in {
    my ($dir) = @_;
    opendir(my $handle, $dir) or return $! == ENOENT ? () : die "cannot list '$dir': $!\n";
    return map { /^(?!\.\.?\z)(.+)\z/s } sort(readdir($handle));
}

my sub sync_path {
    my ($path) = @_;
    sysopen(my $handle, $path, O_RDONLY) or die "cannot open '$path': $!\n";
    $handle->sync() or die "cannot sync '$path': $!\n";
}

# The disks in and below a directory, by path. A damaged one has only an `error`.
my sub disks_in {
    my ($dir) = @_;
    return {} if !exists_or_die($dir);
    my ($output, $error) = run('lunfs', 'disk', 'list', '--json', $dir);
    die $error if $output eq '';
    my $disks = JSON::PP->new->decode($output)->{disks};
    return { map { File::Spec->canonpath(decode_path($_->{path})) => $_ } @$disks };
}

# Pools. A member may hang, so it is accessed only after lunfs has reached it.

# Whether this node has seen a pool at a name. Accesses no mount.
my sub has_known_pool {
    my ($name) = @_;
    my @files = grep { /\.members\z/ } names_in($KNOWN_POOLS);
    my $read = sub { JSON::PP->new->decode(PVE::Tools::file_get_contents("$KNOWN_POOLS/$_")) };
    my @records = map { eval { $read->() } } @files;
    my @points = map { $_->{point} } map { ($_->{members}->@*, $_->{former}->@*) } @records;
    return any { index("$name/", decode_path($_) . '/') == 0 } @points,
        map { "/\@$_->{name}" } @records;
}

# Spares the volumes outside pools any command. Without $may_block, it misses a pool that another
# node has created since the last activation.
my sub may_be_pooled {
    my ($name, $may_block) = @_;
    my ($type, $point) = mount_of($name);
    return 1 if $type ne 'fuse.lunfs' || has_known_pool($name);
    return $may_block && -e "$point.lunfs/pool/members";
}

# The entry of `pool list` for a name, or undef. Its `members` are those that are up, each with the
# `path` of the name there. `error` tells of the others.
my sub pool_of {
    my $name = File::Spec->canonpath($_[0]);
    return undef if !may_be_pooled($name, 1);
    my ($mount, @found) = (mount_of($name))[1];
    for my $pool (lunfs_json('pool', 'list')->{pools}->@*) {
        my @members = $pool->{members}->@*;
        my @roots = ("/\@$pool->{name}", $pool->{former}->@*, map { $_->{mountpoint} } @members);
        my $root = first { index("$name/", "$_/") == 0 && length("$_/") >= length($mount) }
            sort { $b cmp $a } map { decode_path($_) } @roots;
        next if !$root;
        die "the pool '$pool->{name}' is split; see `lunfs pool list`\n" if $pool->{split};
        $_->{path} = decode_path($_->{mountpoint}) . substr($name, length($root)) for @members;
        $pool->{error} .= "the member '$_->{mountpoint}' is unreachable: $_->{why}\n"
            for grep { $_->{state} eq 'unreachable' } @members;
        push @found, { %$pool, members => [grep { $_->{state} ne 'unreachable' } @members] };
    }
    die "'$name' belongs to two pools; see `lunfs pool remove --forget`\n" if @found > 1;
    return $found[0];
}

# The paths at which a name may have a file, without the members that are down.
my sub paths_of {
    my $pool = pool_of($_[0]) // return $_[0];
    return map { $_->{path} } $pool->{members}->@*;
}

my sub is_available { return is_mounted($_[0]) || has_known_pool($_[0]) || pool_of($_[0]) }

my sub assert_available { is_available($_[0]{path}) or assert_mounted($_[0]{path}) }

# The path of a name on its member, or undef if no member has it. Outside pools, the name itself.
# Ends a move that is in its last steps, unless $is_probe.
my sub locate {
    my ($name, $is_probe) = @_;
    return $name if !may_be_pooled($name, 1);
    for (1 .. $HOPS_MAX) {
        my ($output, $error) = run('lunfs', 'pool', 'locate', '--json', $name);
        return undef if $error && $error =~ /"kind":"not_found"/;
        return pool_of($name) ? die message_of($error) : $name if $error;
        my $found = JSON::PP->new->decode($output);
        return decode_path($found->{path}) if !$found->{moving} || $is_probe;
        lunfs('attach', '--no-export', $name);
    }
    die "'$name' keeps moving; try again\n";
}

# The path for a new name of a pool, whose directory then exists. Needs all members.
my sub place { return decode_path(lunfs_json('pool', 'place', @_)->{path}) }

# The same for a file in a directory, whose name is not known yet. Returns the directory.
my sub place_directory {
    my ($dir, @options) = @_;
    return dirname(place("$dir/new" . int(rand(1e9)), @options));
}

# A directory for `entries_in` and `inspect`: its name, and its paths on all members.
my sub whole_tree {
    my ($name) = @_;
    my $pool = pool_of($name) // return { name => $name, paths => [$name] };
    die $pool->{error} if $pool->{error};
    return { name => $name, paths => [map { $_->{path} } $pool->{members}->@*], is_pool => 1 };
}

my sub entries_in {
    my ($tree, $dir) = @_;
    return names_in("$tree->{name}/$dir") if !$tree->{is_pool};
    my ($suffix, @paths) = (join('|', map { quotemeta } @ORIGINAL, @COPY), $tree->{paths}->@*);
    # Twice: a file may move to a member that was read already.
    my @entries = map { s/.\K(?:$suffix)\z//r } map { names_in("$_/$dir") } @paths, @paths;
    assert_mounted($_) for @paths;
    return uniq(sort @entries);
}

# Returns what $describe says of an entry's file, without disturbing its move; nothing if the file
# is gone or $describe fails.
my sub describe_entry {
    my ($tree, $entry, $describe) = @_;
    my @paths = map { "$_/$entry" } $tree->{paths}->@*;
    my @forms = map { my $suffix = $_; map { "$_$suffix" } @paths } '', @ORIGINAL;
    my %failures = map { $_ => 0 } @paths;
    for (1 .. $HOPS_MAX) {
        my $path = $tree->{is_pool} ? first { exists_or_die($_) } @forms : $paths[0];
        # The original of a moved medium may outlast the volume, while a VM reads it.
        return if $path && $path =~ /\.lunfs-left\z/ && !locate("$tree->{name}/$entry", 1);
        my @description = $path ? eval { $describe->($path) } : ();
        return @description if defined($description[0]);
        # A move may have caused a single failure, or one under another name.
        if (!$tree->{is_pool} || $path && exists($failures{$path}) && $failures{$path}++) {
            warn $@ if $@;
            return;
        }
        locate("$tree->{name}/$entry", 1) // return;
    }
    die "'$tree->{name}/$entry' keeps moving; try again\n";
}

# The same for a listing, in which one file that cannot be read must not hide the others. A dead
# mount and a move still fail it, since it would lack healthy files.
my sub inspect {
    my ($tree, $entry, $describe) = @_;
    my @description = eval { describe_entry($tree, $entry, $describe) };
    my $error = $@ or return @description;
    die $error if $error =~ /keeps moving|unreachable/;
    names_in($_) for $tree->{paths}->@*;
    warn $error;
    return;
}

my sub images_in {
    my ($tree, $vmid) = @_;
    my @images;
    for my $owner ($vmid // grep { /^\d+\z/ } entries_in($tree, '')) {
        push @images, map { "$owner/$_" } entries_in($tree, $owner);
    }
    return grep { m!/[^.\s]\S*\.(?:raw|qcow2|vmdk)\z! } @images;
}

# The name of the directory for a type of content.
my sub directory_of { return File::Spec->canonpath(PVE::Storage::DirPlugin->get_subdir(@_)) }

# A configuration with which the base class works in one directory, and looks nothing up.
my sub confined_to { return { $_[0]->%*, 'lunfs-directory' => $_[1] } }

# Links. Outside pools, a move under a VM leaves one at the old name, and marks the disk.

# The target of a link such as a move leaves: root's, and absolute.
my sub target_of {
    my ($path) = @_;
    return undef if !-l $path || (lstat(_))[4] != 0;
    return (readlink($path) // '') =~ m!^(/.*)\z!s ? File::Spec->canonpath("$1") : undef;
}

# Like `locate`, and follows such links while they lead to lunfs.
my sub follow {
    my ($name) = @_;
    for (1 .. $HOPS_MAX) {
        my $path = locate($name) // return undef;
        $name = target_of($path) // return $path;
        next if is_available($name);
        return $path if -e $path;
        die "'$path' is unreachable: it leads to '$name', where no lunfs volume is mounted\n";
    }
    die "'$name' leads through too many symbolic links\n";
}

# The paths of such links from a name to its file, in that order.
my sub links_from {
    my ($name, @links) = @_;
    for (1 .. $HOPS_MAX) {
        my @equal = grep { target_of($_) } paths_of($name) or last;
        push @links, @equal;
        $name = target_of($equal[0]);
    }
    return @links;
}

my sub is_linked {
    my ($path) = @_;
    return 0 if -l $path;
    return 1 if defined(PVE::Tools::getxattr($path, 'trusted.lunfs-linked'));
    return $!{ENODATA} || $!{ENOENT} || $!{EOPNOTSUPP} ? 0 : die "cannot access '$path': $!\n";
}

# Dies if a storage has a link to a disk, besides those from $name.
my sub assert_no_other_link {
    my ($name, $disk) = @_;
    # Without the device: a volume may have several mounts.
    my $link_id = sub { join(' ', (lstat($_[0]))[1, 9], readlink($_[0])) };
    my $file_id = sub { join(' ', (stat($_[0] // ''))[0, 1]) };
    my %own = map { $link_id->($_) => 1 } links_from($name);
    my $storages = PVE::Storage::config()->{ids};
    for my $storeid (grep { $storages->{$_}{type} eq type() } sort keys %$storages) {
        die "'$disk' has moved, and may belong to the storage '$storeid', which is not mounted\n"
            if !is_available($storages->{$storeid}{path});
        my $tree = whole_tree(directory_of($storages->{$storeid}, 'images'));
        for my $image (images_in($tree)) {
            my $link = first { target_of($_) } map { "$_/$image" } $tree->{paths}->@*;
            die "'$disk' is in use as '$storeid:$image', which is a link to it\n"
                if $link
                && !$own{ $link_id->($link) }
                && $file_id->(follow($link)) eq $file_id->($disk);
        }
    }
}

# Volumes

# From API 17 on, the base class tells the images of guests apart.
my sub is_image { return $_[0] =~ /^(?:images|vm-vol|vm-state|ct-vol)\z/ }

my sub is_raw_image {
    my ($class, $volname) = @_;
    my ($vtype, $format) = ($class->parse_volname($volname))[0, 6];
    return is_image($vtype) && $format eq 'raw';
}

my sub name_of {
    my ($scfg, $volname) = @_;
    return File::Spec->canonpath(scalar(PVE::Storage::DirPlugin->filesystem_path($scfg, $volname)));
}

# The path of a volume's file. If that is missing, undef in a pool.
my sub file_of {
    my ($class, $scfg, $volname) = @_;
    my $name = name_of($scfg, $volname);
    return is_image(($class->parse_volname($volname))[0]) ? follow($name) : locate($name);
}

my sub is_present { return defined($_[0]) && exists_or_die($_[0]) }

# The path of a volume that is a lunfs disk, else undef.
my sub disk_path {
    my ($class, $scfg, $volname) = @_;
    assert_available($scfg);
    return undef if !is_raw_image($class, $volname);
    my $before = '';
    # A disk that has just moved must not pass for a plain file.
    for (1 .. $HOPS_MAX) {
        my $path = file_of($class, $scfg, $volname) // return undef;
        return undef if $path eq $before;
        return $path if disks_in(dirname($path))->{$path};
        $before = $path;
    }
    die "'$volname' keeps moving; try again\n";
}

# Also untaints.
my sub number {
    my ($value) = @_;
    ($value // '') =~ /^(\d+)\z/ or die "a size is missing or invalid\n";
    return int($1);
}

# Size, format, used bytes, parent and ctime of a raw image. $disk is its entry of `disk list`.
my sub describe_raw {
    my ($path, $disk) = @_;
    die "$path: $disk->{error}\n" if $disk && $disk->{error};
    my ($size, $ctime, $blocks) = (stat($path))[7, 10, 12];
    defined($size) or die "cannot access '$path': $!\n";
    my $used = $disk ? number($disk->{allocated}) + number($disk->{kept}) : $blocks * 512;
    return ($size, 'raw', $used, undef, $ctime);
}

# Snapshots

my sub snapshots_of {
    my ($disk) = @_;
    return { map { $_->{name} => $_ } lunfs_json('snapshot', 'list', $disk)->{snapshots}->@* };
}

my sub snapshot_or_die {
    my ($disk, $snap) = @_;
    return snapshots_of($disk)->{$snap} // die "'$disk' has no snapshot '$snap'\n";
}

# lunfs splits its argument at the last @.
my sub snapshot_argument {
    my ($disk, $snap) = @_;
    $snap =~ /^([\w.-]+)\z/a or die "invalid snapshot name '$snap'\n";
    return "$disk\@$1";
}

# A snapshot has no path, so Proxmox VE reads it through a view: a hidden clone next to the disk.
# Its name has the snapshot's ID, which is never reused, so a leftover view cannot pass for a later
# snapshot of the same name. The digest is for a view that a drain brings from another volume.
my sub view_prefix { return dirname($_[0]) . '/.' . basename($_[0]) . '.view-' }

my sub view_path {
    my ($disk, $snapshot) = @_;
    my $digest = substr(sha256_hex($snapshot->@{qw(name created)}), 0, 8);
    "$snapshot->{id}-$digest" =~ /^([\w-]+)\z/a or die "lunfs printed an unexpected snapshot ID\n";
    return view_prefix($disk) . $1;
}

my sub create_view {
    my ($disk, $snap) = @_;
    my $view = view_path($disk, snapshot_or_die($disk, $snap));
    return if exists_or_die($view);
    my (undef, $error) = run('lunfs', 'clone', snapshot_argument($disk, $snap), $view);
    # Another task may have created it meanwhile.
    die $error if $error && !exists_or_die($view);
    chmod(0400, $view);
}

# Deletes a disk's views, except those of the snapshots in @keep.
my sub delete_views {
    my ($disk, @keep) = @_;
    my %kept = map { view_path($disk, $_) => 1 } @keep;
    for my $path (paths_of($disk)) {
        my ($dir, $prefix) = (dirname($path), view_prefix($path));
        my @views = grep { /^\Q$prefix\E[\w-]+\z/ && !$kept{$_} } map { "$dir/$_" } names_in($dir);
        lunfs_when_unused('disk', 'delete', '--ignore-vm', $_) for @views;
    }
}

# Each clone of a disk's current state lengthens its backing chain, so the clones of a template
# share one snapshot. It is renewed if a tool such as virt-customize has changed the template.
my sub refresh_base_snapshot {
    my ($disk) = @_;
    my $argument = snapshot_argument($disk, $BASE_SNAPSHOT);
    if (my $snapshot = snapshots_of($disk)->{$BASE_SNAPSHOT}) {
        my ($changes, $error) = run('lunfs', 'diff', '--json', $argument);
        return if !$error && $changes !~ /"length"/ && $snapshot->{size} == -s $disk;
        lunfs('snapshot', 'delete', $argument);
    }
    lunfs('snapshot', 'create', $argument);
}

# Users of a disk

# The arguments of one of these functions, if it is on the call stack. The storage API does not tell
# its occasions.
my sub arguments_of {
    my %wanted = map { $_ => 1 } @_;
    for (my $depth = 1; my $function = (caller($depth))[3]; $depth++) {
        next if !$wanted{ $function =~ s/.*:://r };
        # Perl gives them only to this package.
        package DB;
        () = caller($depth);
        return [@DB::args];
    }
    return undef;
}

my sub is_called_by { return arguments_of(@_) ? 1 : 0 }

# The value of `lunfs attach --vm`.
my sub occasion {
    return 'incoming' if $ENV{PVE_MIGRATED_FROM};
    return is_called_by(qw(vm_start_nolock __mountpoint_mount)) ? 'start' : 'running';
}

# Whether many VMs may have a volume: an ISO image or the disk of a template.
my sub is_common {
    my ($class, $volname) = @_;
    my ($vtype, $is_base) = ($class->parse_volname($volname))[0, 5];
    return !is_image($vtype) || $is_base;
}

# Removes the loop devices of a file and of its export. One that is in use ends at its last close:
# returns the file that has such a device, if any.
my sub detach_loop_devices {
    my ($remaining) = lunfs_json('detach', '--loop', $_[0])->{remaining}->@*;
    return $remaining && decode_path($remaining->{path});
}

# File exports

# Proxmox VE takes a killed QEMU for stopped while that still frees its memory, and a container while
# the last writes of its loop device are flushed.
my sub names_leaving_guest {
    return 1 if $_[0] =~ m!the loop device /dev/loop\d+ on this host!;
    my ($pid) = $_[0] =~ /the VM of process (\d+) \(/ or return 0;
    return !readlink("/proc/$pid/exe");
}

# Prepares a volume for a guest, and returns the output of `lunfs attach`. Dies if another guest has
# it. @loop has the options for a loop device on the export.
my sub attach {
    my ($class, $scfg, $volname, $format, @loop) = @_;
    assert_available($scfg);
    my $name = name_of($scfg, $volname);
    my $path = $class->filesystem_path($scfg, $volname);
    $format //= ($class->parse_volname($volname))[6] // 'raw';
    # A missing cloud-init image is created at the start, and a link may lead to another storage.
    return { path => $path } if $format !~ /^(?:raw|qcow2|vmdk|tpm)\z/;
    my $file = exists_or_die($path) ? realpath($path) : follow($name);
    return { path => $path } if !is_present($file) || !is_mounted($file);
    # A VMDK may name further files, which would be missing beside an export.
    my $exports = ($scfg->{'lunfs-export'} // 1) && $format ne 'vmdk';
    my @options = ('--format', $format =~ s/vmdk/raw/r, $exports ? @loop : '--no-export');
    my $is_read_only = any { $_ eq '--read-only' } @loop;
    push @options, '--vm', occasion()
        if !$is_read_only && !is_common($class, $volname) && $volname !~ $AUXILIARY;
    my $attached;
    retry_while_busy(sub {
        return undef if $attached = eval { lunfs_json('attach', $name, @options) };
        return names_leaving_guest($@) ? $@ : die $@;
    });
    warn "'$volname' is attached through the mount: $attached->{warning}\n" if $attached->{warning};
    warn "'$volname': $attached->{device_warning}\n" if $attached->{device_warning};
    return { %$attached, path => decode_path($attached->{path}) } if $attached->{device};
    $path = $attached->{path} =~ /^\Q$EXPORTS/ ? "$EXPORTS$name" : file_of($class, $scfg, $volname);
    return { %$attached, path => $path };
}

my sub is_exported { return (mount_of("$EXPORTS$_[0]"))[0] eq 'fuse.lunfs-file' }

# Ends this node's loop devices and export of a file. Dies while a guest has the export open.
my sub end_export {
    my ($name, $path) = @_;
    detach_loop_devices($name) if $path && -e $path;
    retry_while_busy(sub {
        return undef if !is_exported($name);
        my (undef, $error) = run('lunfs', 'unexport', "$EXPORTS$name");
        # It may just have ended by itself.
        return undef if !$error || !is_exported($name);
        die $error if $error !~ /end them/;
        # Its advice to use force would take the disk from that guest.
        return "'$name' is in use by a guest on this node\n";
    });
}

# Configuration

sub api {
    my $version = PVE::Storage->APIVER;
    return $version < $API_MAX ? $version : $API_MAX;
}

sub type { return 'lunfs' }

# Sets `shared` for every storage of this type, and so the cluster-wide lock around allocations.
push @PVE::Storage::Plugin::SHARED_STORAGE, type();

# The web interface preselects qcow2 wherever `storage_info` lists it, whatever the default. So it
# shows raw, and names no format for a move or a clone, which must then give raw too.
my sub hides_qcow2 {
    return 1 if is_called_by('storage_info');
    my (undef, undef, undef, $format) = (arguments_of('resolve_dst_disk_format') // return 0)->@*;
    return !$format;
}

# All other callers learn that qcow2 works. Proxmox VE 8 asks `plugindata`, and 9 `get_formats`.
sub get_formats {
    my ($class, $scfg, $storeid) = @_;
    my $default = $scfg->{format} // 'raw';
    return { default => $default, valid => { $class->plugindata()->{format}[0]->%*, $default => 1 } };
}

sub plugindata {
    my %content = map { $_ => 1 } qw(images rootdir vztmpl iso backup snippets import none);
    return {
        content => [\%content, { images => 1, rootdir => 1 }],
        format => [{ raw => 1, hides_qcow2() ? () : (qcow2 => 1) }, 'raw'],
        'sensitive-properties' => {},
    };
}

# The directory plugin defines all others, and a property has only one definition.
sub properties {
    my $description = 'Attach disks to VMs through file exports instead of the mount.';
    my $guard = 'Kill the VMs of a node that is fenced from the volume, so that HA moves them.';
    return {
        'lunfs-export' => { description => $description, type => 'boolean', default => 1 },
        'lunfs-guard' => { description => $guard, type => 'boolean', default => 1 },
    };
}

sub options {
    my @optional = qw(nodes shared disable content content-dirs create-subdirs format preallocation
        bwlimit prune-backups max-protected-backups lunfs-export lunfs-guard);
    return { path => { fixed => 1 }, map { $_ => { optional => 1 } } @optional };
}

# The storage. The mount belongs to systemd, so there is nothing to deactivate.

# Other nodes wait only 10 s for this lock. So a call that finds a disk busy is repeated from
# outside, and the slow part of a call follows its end.
sub cluster_lock_storage {
    my ($class, @arguments) = @_;
    my ($result, $lock);
    retry_while_busy(sub {
        local $LOCK = $lock = {};
        return undef if eval { $result = $class->SUPER::cluster_lock_storage(@arguments); 1 };
        return $lock->{is_busy} ? $@ : die $@;
    });
    $lock->{afterwards}->() if $lock->{afterwards};
    return $result;
}

# The directories of a pool are created by lunfs, which keeps them alike on all members.
my sub activate_pool {
    my ($storeid, $scfg, $pool) = @_;
    my @members =
        grep { -d $_->{path} } map { +{ %$scfg, path => $_->{path} } } $pool->{members}->@*;
    die $pool->{error} // "the pool has no directory '$scfg->{path}'\n" if !@members;
    return if $pool->{error} || !($scfg->{'create-subdirs'} // 1);
    for my $vtype (grep { $_ ne 'none' } sort keys(($scfg->{content} // {})->%*)) {
        next if any { -d directory_of($_, $vtype) } @members;
        eval { place_directory(directory_of($scfg, $vtype)) } or warn "'$storeid': $@";
    }
}

sub activate_storage {
    my ($class, $storeid, $scfg, $cache) = @_;
    my $pool = may_be_pooled($scfg->{path}) && pool_of($scfg->{path});
    if ($pool) {
        activate_pool($storeid, $scfg, $pool);
    } else {
        assert_mounted($scfg->{path});
        # First: it gives up on a mount that hangs.
        $class->SUPER::activate_storage($storeid, { %$scfg, 'create-base-path' => 0 }, $cache);
        $pool = pool_of($scfg->{path});
    }
    # pvestatd repeats this, and so also replaces a guard that has ended.
    my @off = ($scfg->{'lunfs-guard'} // 1) ? () : '--off';
    for my $member ($pool ? $pool->{members}->@* : $scfg) {
        my $images = directory_of({ %$scfg, path => $member->{path} }, 'images');
        my (undef, $error) = run('lunfs', 'guard', '--proxmox', $images, @off);
        warn "the VMs on '$storeid' are not guarded: $error" if $error;
    }
    return;
}

sub status {
    my ($class, $storeid, $scfg, $cache) = @_;
    if (my $pool = may_be_pooled($scfg->{path}) && pool_of($scfg->{path})) {
        my $total = sum0(map { $_->{total} // 0 } $pool->{members}->@*);
        my $available = sum0(map { $_->{available} // 0 } $pool->{members}->@*);
        return $total ? ($total, $available, $total - $available, 1) : undef;
    }
    return undef if !is_mounted($scfg->{path});
    return $class->SUPER::status($storeid, $scfg, $cache);
}

sub get_identity {
    my ($class, $scfg, $storeid) = @_;
    assert_available($scfg);
    my $pool = pool_of($scfg->{path});
    return $pool ? $pool->{id} : lunfs_json('info', $scfg->{path})->{volume};
}

# Uploads and vzdump write into this directory, without telling the name of their file.
sub get_subdir {
    my ($class, $scfg, $vtype) = @_;
    return $scfg->{'lunfs-directory'} if $scfg->{'lunfs-directory'};
    my $dir = $class->SUPER::get_subdir($scfg, $vtype);
    # These callers write nothing, and the first asks all storages.
    return $dir if is_called_by(qw(path_to_volume_id list_volumes)) || !may_be_pooled($dir);
    my $pool = pool_of($dir) // return $dir;
    my @active = grep { $_->{state} eq 'active' } $pool->{members}->@*;
    my @paths =
        map { $_->{path} } sort { ($b->{available} // 0) <=> ($a->{available} // 0) } @active;
    # The name of a backup has its time, so no member that is down has it.
    return (first { $vtype eq 'backup' && -d } @paths) // die $pool->{error} if $pool->{error};
    # An upload replaces a file only on the same member, so such files stay together.
    my $used = $vtype ne 'backup' && !is_image($vtype) && first { names_in($_) } @paths;
    # No member has this size, so the one with the most room is chosen.
    return $used || place_directory($dir, '--size', 1 << 60);
}

# Describing volumes

sub filesystem_path {
    my ($class, $scfg, $volname, $snap) = @_;
    return $class->SUPER::filesystem_path($scfg, $volname, $snap) if $scfg->{'lunfs-directory'};
    my ($vtype, $vmid) = ($class->parse_volname($volname))[0, 2];
    my $path;
    if (my $disk = $snap && disk_path($class, $scfg, $volname)) {
        $path = view_path($disk, snapshot_or_die($disk, $snap));
    } else {
        my $name = PVE::Storage::DirPlugin->filesystem_path($scfg, $volname, $snap);
        # The path of a cloud-init image is asked for before its allocation, which gets the same.
        # A disk inside an OVA has no file.
        $path = file_of($class, $scfg, $volname) // ($volname =~ m!\.ova/! ? $name : place($name));
    }
    return wantarray ? ($path, $vmid, $vtype) : $path;
}

sub volume_size_info {
    my ($class, $scfg, $storeid, $volname, $timeout) = @_;
    assert_available($scfg);
    return $class->SUPER::volume_size_info($scfg, $storeid, $volname, $timeout)
        if !is_raw_image($class, $volname);
    # Twice: it may just have moved.
    for (1, 2) {
        my $path = file_of($class, $scfg, $volname) // last;
        my $disk = disks_in(dirname($path))->{$path};
        next if !exists_or_die($path);
        my @description = describe_raw($path, $disk);
        return wantarray ? @description : $description[0];
    }
    return undef;
}

sub list_images {
    my ($class, $storeid, $scfg, $vmid, $vollist, $cache) = @_;
    my $tree = whole_tree(directory_of($scfg, 'images'));
    assert_available($scfg);
    my $only = $vollist ? undef : $vmid;
    my %disks = map { disks_in(defined($only) ? "$_/$only" : $_)->%* } $tree->{paths}->@*;
    my %is_wanted = map { $_ => 1 } @{ $vollist // [] };
    my @images;
    for my $volname (images_in($tree, $only)) {
        my ($size, $format, $used, $parent, $ctime) = inspect($tree, $volname, sub {
            my $path = -l $_[0] ? follow($_[0]) // return : $_[0];
            # Without a timeout, qemu-img would wait for ever for the source of an instant disk.
            return PVE::Storage::Plugin::file_size_info($path, $COMMAND_SECONDS, "$1")
                if $volname =~ /\.(qcow2|vmdk)\z/;
            my $disks = $path eq $_[0] ? \%disks : disks_in(dirname($path));
            return describe_raw($path, $disks->{$path});
        });
        next if !defined($size);
        # Proxmox VE protects the base of a qcow2 clone by finding it in the clone's ID.
        my $base = ($parent // '') =~ m!^\.\./(\d+/[^/]+)\z! ? "$1/" : '';
        my $volid = "$storeid:$base$volname";
        next if $vollist && !$is_wanted{$volid};
        my %image = (volid => $volid, vmid => dirname($volname), format => $format);
        push @images, { %image, parent => $parent, size => $size, used => $used, ctime => $ctime };
    }
    return \@images;
}

# The base class lists one directory, and expects a backup's notes and protection beside it. So it
# gets a temporary directory with a stub for each file of the pool.
my sub list_pooled_files {
    my ($class, $storeid, $scfg, $vmid, $vtype) = @_;
    my $tree = whole_tree(directory_of($scfg, $vtype));
    my ($stubs, %files) = File::Temp->newdir();
    for my $entry (entries_in($tree, '')) {
        my ($size, $ctime, $notes) = inspect($tree, $entry, sub {
            my $path = -l $_[0] ? locate($_[0], 1) // return : $_[0];
            return if !-f $path;
            my @stat = (stat(_))[7, 10];
            return (@stat, $entry =~ /\.notes\z/ && PVE::Tools::file_get_contents($path));
        }) or next;
        open(my $stub, '>', "$stubs/$entry") or die "cannot write to '$stubs': $!\n";
        print($stub $notes) && close($stub) or die "cannot write to '$stubs': $!\n";
        my $is_dated = $vtype eq 'backup' && eval { PVE::Storage::archive_info($entry)->{ctime} };
        $files{$entry} = { size => $size, $is_dated ? () : (ctime => $ctime) };
    }
    my $listed =
        $class->SUPER::list_volumes($storeid, confined_to($scfg, "$stubs"), $vmid, [$vtype]);
    return [map { +{ %$_, $files{ basename($_->{volid}) }->%* } } @$listed];
}

sub list_volumes {
    my ($class, $storeid, $scfg, $vmid, $vtypes) = @_;
    return $class->SUPER::list_volumes($storeid, $scfg, $vmid, $vtypes) if !pool_of($scfg->{path});
    my @lists = map {
        /^(?:images|rootdir)\z/
            ? $class->SUPER::list_volumes($storeid, $scfg, $vmid, [$_])
            : list_pooled_files($class, $storeid, $scfg, $vmid, $_)
    } @$vtypes;
    return [map { @$_ } @lists];
}

my sub is_anchored { return disks_in(dirname($_[0]))->{ $_[0] }{anchored} }

sub volume_has_feature {
    my ($class, $scfg, $feature, $storeid, $volname, $snap, $running, @more) = @_;
    # Proxmox VE asks before it clones a snapshot, and then generates a new image.
    return 1 if $feature eq 'copy' && $volname =~ m!/vm-\d+-cloudinit\.!;
    my $disk = disk_path($class, $scfg, $volname) // return $class->SUPER::volume_has_feature(
        $scfg, $feature, $storeid, $volname, $snap, $running, @more,
    );
    return undef if $feature =~ /^(?:snapshot|clone|copy|template)\z/ && is_anchored($disk);
    # A clone would be on the volume that the link leads to.
    return undef if $feature eq 'clone' && -l locate(name_of($scfg, $volname));
    my $is_base = ($class->parse_volname($volname))[5];
    my %has = (
        snapshot => !$is_base,
        # The disks of a running guest would be cloned at different instants.
        clone => $snap || !$running,
        copy => 1,
        sparseinit => !$snap,
        template => !$is_base && !$snap,
        rename => !$is_base && !$snap,
    );
    return $has{$feature} ? 1 : undef;
}

# Backups. A drain may put their notes, protection and logs on other members.

# The name of the file with an attribute of a backup in a pool, else undef.
my sub attribute_name {
    my ($scfg, $volname, $attribute) = @_;
    return undef if $volname !~ m!^backup/! || !pool_of($scfg->{path});
    return $attribute =~ /^(notes|protected)\z/ ? name_of($scfg, $volname) . ".$1" : undef;
}

sub get_volume_attribute {
    my ($class, $scfg, $storeid, $volname, $attribute) = @_;
    if (my $name = attribute_name($scfg, $volname, $attribute)) {
        return locate($name, 1) ? 1 : 0 if $attribute eq 'protected';
        $scfg = confined_to($scfg, dirname(locate($name) // return ''));
    }
    return $class->SUPER::get_volume_attribute($scfg, $storeid, $volname, $attribute);
}

sub update_volume_attribute {
    my ($class, $scfg, $storeid, $volname, $attribute, $value) = @_;
    if (my $name = attribute_name($scfg, $volname, $attribute)) {
        my $path = locate($name) // place($name, '--beside', name_of($scfg, $volname));
        $scfg = confined_to($scfg, dirname($path));
    }
    return $class->SUPER::update_volume_attribute($scfg, $storeid, $volname, $attribute, $value);
}

my sub delete_notes_and_log {
    my $pool = pool_of(name_of(@_)) // return;
    PVE::Storage::archive_auxiliaries_remove($_->{path}) for $pool->{members}->@*;
}

sub prune_backups {
    my ($class, $scfg, $storeid, $keep, $vmid, $type, $is_dry_run, $log) = @_;
    return $class->SUPER::prune_backups(@_[1 .. $#_]) if $is_dry_run || !pool_of($scfg->{path});
    my $backups = $class->SUPER::prune_backups($scfg, $storeid, $keep, $vmid, $type, 1, $log);
    $log //= sub { print "$_[1]\n" };
    my $errors = '';
    for my $volid (map { $_->{volid} } grep { $_->{mark} eq 'remove' } @$backups) {
        $log->('info', "removing backup '$volid'");
        eval { $class->free_image($storeid, $scfg, $volid =~ /:(.*)/s); 1 } or $errors .= $@;
    }
    return $errors ? die $errors : $backups;
}

# Creating, renaming and deleting volumes

# Returns the name and the unused path for a new image, whose directory then exists. @placement has
# options of `pool place`.
my sub prepare_image {
    my ($class, $storeid, $scfg, $vmid, $format, $name, @placement) = @_;
    die "a lunfs storage holds raw, qcow2 and vmdk images, not '$format'\n"
        if $format !~ /^(?:raw|qcow2|vmdk)\z/;
    $name ||= $class->find_free_diskname($storeid, $scfg, $vmid, $format, 1);
    my ($volname) = "$vmid/$name" =~ m!^(\d+/\w[\w.+=-]*\.\Q$format\E)\z!a
        or die "invalid name '$name' for a $format image of guest '$vmid'\n";
    my $path = name_of($scfg, $volname);
    die "volume '$storeid:$volname' already exists\n" if is_present(locate($path, 1));
    return ($volname, place($path, @placement)) if pool_of($path);
    assert_mounted($path);
    make_path(dirname($path));
    return ($volname, $path);
}

# Replaces a new thin disk, which has kept its name, with an allocated one. The name of a view
# hides that meanwhile, and lets it go with the disk after a crash.
my sub preallocate {
    my ($path, $bytes, $allocation) = @_;
    my $new = view_prefix($path) . 'allocating';
    my (undef, $error) =
        run('lunfs', 'disk', 'create', $new, '--size', $bytes, '--provision', $allocation);
    if ($error) {
        unlink($path) && rmdir(dirname($path));
        die $error;
    }
    chmod((stat($path))[2] & 07777, $new) && rename($new, $path)
        or die "cannot replace '$path': $!\n";
    sync_path(dirname($path));
}

sub alloc_image {
    my ($class, $storeid, $scfg, $vmid, $format, $name, $kib) = @_;
    assert_available($scfg);
    # A disk with an odd number of sectors has a fraction.
    my $bytes = number(sprintf('%.0f', ceil($kib * 2) * 512));
    my @placement = ('--size', $bytes);
    # The import of an OVA renames a file from there to the new image.
    push @placement, '--beside', directory_of($scfg, 'images') . "/$vmid/tmp_$$\_$vmid"
        if is_called_by('extract_disk_from_import_file');
    my ($volname, $path) =
        prepare_image($class, $storeid, $scfg, $vmid, $format, $name, @placement);
    if ($format ne 'raw' || $volname =~ $AUXILIARY) {
        my $there = confined_to($scfg, dirname(dirname($path)));
        $class->SUPER::alloc_image($storeid, $there, $vmid, $format, basename($path), $bytes / 1024);
        sync_path($path);
    } else {
        my (undef, $error) = run('lunfs', 'disk', 'create', $path, '--size', $bytes);
        if ($error) {
            rmdir(dirname($path));
            die $error;
        }
        if (my $allocation = $ALLOCATION{ $scfg->{preallocation} // '' }) {
            my $allocate = sub { preallocate($path, $bytes, $allocation) };
            $LOCK ? ($LOCK->{afterwards} = $allocate) : $allocate->();
        }
    }
    sync_path(dirname($path));
    return $volname;
}

# Clones of a disk do not depend on it, so deleting a template needs no check for them.
my sub delete_volume {
    my ($class, $storeid, $scfg, $volname) = @_;
    my ($name, $disk) = (name_of($scfg, $volname), disk_path($class, $scfg, $volname));
    my ($path, @paths) = ($disk // file_of($class, $scfg, $volname), paths_of($name));
    my $is_image = is_image(($class->parse_volname($volname))[0]);
    die "cannot remove protected volume '$volname' on '$storeid'\n"
        if $class->get_volume_attribute($scfg, $storeid, $volname, 'protected');
    # Proxmox VE deletes it with the VM whose ID it bears, and no backup holds it.
    die "other VMs may use the anchored disk '$volname': run `lunfs disk share --undo` first\n"
        if $disk && is_anchored($disk);
    my @links = grep { -l } @paths;
    # Any other link goes alone.
    my $has_moved = $is_image && $path && is_linked($path) && !any { !target_of($_) } @links;
    if ($has_moved) {
        assert_no_other_link($name, $path);
        @links = links_from($name);
    }
    end_export($name, $path);
    if ($has_moved || $disk && !@links) {
        delete_views($_) for $path, @links;
        lunfs_when_unused('disk', 'delete', '--ignore-vm', $path);
    } elsif (!@links) {
        is_present($path) ? push(@links, $path) : warn "disk image '$name' does not exist\n";
    }
    # Last: after a crash, no disk is left without its link.
    unlink($_) or die "cannot delete '$_': $!\n" for reverse @links;
    die "'$name' has just moved; try again\n" if !$disk && is_present(locate($name, 1));
    delete_notes_and_log($scfg, $volname) if $volname =~ m!^backup/!;
    rmdir(dirname($_)) for $is_image ? @paths : ();
}

# Returns false, and changes nothing, while a backup or a transfer reads the disk.
my sub delete_unless_read {
    return 1 if eval { delete_volume(@_); 1 };
    return $@ =~ /reads a snapshot/ ? 0 : die $@;
}

# Tells a disk from a later one of its name. Empty if it is gone.
my sub identity_of {
    my $disk = disk_path(@_) // return '';
    return (stat($disk))[1] . lunfs_json('disk', 'info', $disk)->{serial};
}

# A task inherits the lock on its guest's configuration, which would keep that from starting or
# stopping. Unlocking would end the caller's lock too.
my sub close_guest_locks {
    open(my $null, '<', '/dev/null') or die "cannot open /dev/null: $!\n";
    for my $link (glob("/proc/$$/fd/*")) {
        next if (readlink($link) // '') !~ m!^/run/lock/(?:qemu-server|lxc)/!;
        my ($descriptor) = $link =~ m!/(\d+)$!;
        POSIX::dup2(fileno($null), $descriptor) // die "cannot close a lock: $!\n";
    }
}

# Proxmox VE forgets the volume even if this fails. So a disk that is being read is left to the
# returned function, which runs as a task, outside the lock.
sub free_image {
    my ($class, $storeid, $scfg, $volname) = @_;
    return undef if delete_unless_read($class, $storeid, $scfg, $volname);
    my $identity = identity_of($class, $scfg, $volname);
    my $attempt = sub {
        return identity_of($class, $scfg, $volname) ne $identity
            || delete_unless_read($class, $storeid, $scfg, $volname);
    };
    return sub {
        close_guest_locks();
        print "'$storeid:$volname' is deleted when the backup or transfer that reads it ends\n";
        my $deadline = clock_gettime(CLOCK_MONOTONIC) + $READER_SECONDS;
        until ($class->cluster_lock_storage($storeid, $scfg->{shared}, undef, $attempt)) {
            die "'$storeid:$volname' is still being read, and stays\n"
                if clock_gettime(CLOCK_MONOTONIC) >= $deadline;
            sleep(3);
        }
    };
}

# Returns the new volume name. The caller holds the storage's lock, so the new name stays unused.
my sub move_image {
    my ($class, $storeid, $scfg, $volname, $vmid, $name) = @_;
    my ($vtype, $base, $base_vmid, $format) = ($class->parse_volname($volname))[0, 3, 4, 6];
    die "'$volname' is no image\n" if !is_image($vtype);
    my $disk = disk_path($class, $scfg, $volname);
    my ($old_name, $path) = (name_of($scfg, $volname), $disk // file_of($class, $scfg, $volname));
    die "volume '$storeid:$volname' does not exist\n" if !is_present($path);
    assert_no_other_link($old_name, $path) if is_linked($path);
    my $tree = whole_tree($old_name);
    for my $suffix ($tree->{is_pool} ? @COPY : ()) {
        die "volume '$storeid:$volname' is moving to another member; try again afterwards\n"
            if any { exists_or_die("$_$suffix") } $tree->{paths}->@*;
    }
    my $old = (first { -l } $tree->{paths}->@*) // $path;
    end_export($old_name, $path);
    my ($moved, $new) =
        prepare_image($class, $storeid, $scfg, $vmid, $format, $name, '--beside', $old_name);
    delete_views($_) for $disk ? uniq($disk, $old) : ();
    rename($old, $new) or die "cannot rename '$old' to '$new': $!\n";
    sync_path(dirname($new));
    rmdir(dirname($old));
    return $base ? "$base_vmid/$base/$moved" : $moved;
}

sub rename_volume {
    my ($class, $scfg, $storeid, $volname, $vmid, $name) = @_;
    $vmid ||= ($class->parse_volname($volname))[2];
    return "$storeid:" . move_image($class, $storeid, $scfg, $volname, $vmid, $name);
}

sub create_base {
    my ($class, $storeid, $scfg, $volname) = @_;
    my ($name, $vmid) = ($class->parse_volname($volname))[1, 2];
    $name =~ s/^vm-/base-/ or die "'$volname' is a base already, or no image of a guest\n";
    my $base = move_image($class, $storeid, $scfg, $volname, $vmid, $name);
    chmod(0400, scalar($class->filesystem_path($scfg, $base)));
    return $base;
}

sub clone_image {
    my ($class, $scfg, $storeid, $volname, $vmid, $snap) = @_;
    my $disk = disk_path($class, $scfg, $volname);
    my @beside = ('--beside', name_of($scfg, $volname));
    if (!$disk) {
        if (pool_of($scfg->{path})) {
            my (undef, $path) =
                prepare_image($class, $storeid, $scfg, $vmid, 'qcow2', undef, @beside);
            $scfg = confined_to($scfg, dirname(dirname($path)));
        }
        my $overlay = $class->SUPER::clone_image($scfg, $storeid, $volname, $vmid, $snap);
        sync_path(scalar($class->filesystem_path($scfg, $overlay)));
        return $overlay;
    }
    if ($snap) {
        snapshot_or_die($disk, $snap);
    } elsif (($class->parse_volname($volname))[5]) {
        refresh_base_snapshot($disk);
        $snap = $BASE_SNAPSHOT;
    }
    my ($clone, $path) = prepare_image($class, $storeid, $scfg, $vmid, 'raw', undef, @beside);
    lunfs('clone', $snap ? snapshot_argument($disk, $snap) : "$disk\@", $path);
    sync_path(dirname($path));
    return $clone;
}

# Resizes under a running VM too. QEMU's block_resize follows, and only tells the guest.
sub volume_resize {
    my ($class, $scfg, $storeid, $volname, $size, $running, $snap) = @_;
    my $disk = disk_path($class, $scfg, $volname)
        // return $class->SUPER::volume_resize($scfg, $storeid, $volname, $size, $running, $snap);
    die "a snapshot cannot be resized\n" if $snap;
    lunfs('disk', 'resize', $disk, number(sprintf('%.0f', $size)));
    return undef;
}

# Using volumes

sub activate_volume {
    my ($class, $storeid, $scfg, $volname, $snap, @more) = @_;
    my $disk = disk_path($class, $scfg, $volname)
        // return $class->SUPER::activate_volume($storeid, $scfg, $volname, $snap, @more);
    create_view($disk, $snap) if $snap;
    return 1;
}

# From machine version 10 on: the start of a VM, hot-plug, and the targets of mirrors and backups.
sub qemu_blockdev_options {
    my ($class, $scfg, $storeid, $volname, $machine, $options) = @_;
    return { driver => 'file', filename => attach($class, $scfg, $volname)->{path} }
        if !$options->{'snapshot-name'};
    return $class->SUPER::qemu_blockdev_options($scfg, $storeid, $volname, $machine, $options);
}

# Older machine versions ask for a path, as do listings, qemu-img and containers. Only the callers
# of PVE::Storage::path tell them apart; an unknown one gets the mount.
sub path {
    my ($class, $scfg, $volname, $storeid, $snap) = @_;
    my ($path, @more) = $class->SUPER::path($scfg, $volname, $storeid, $snap);
    $path = attach($class, $scfg, $volname)->{path} if !$snap && is_called_by(@ATTACHES_DRIVE);
    return wantarray ? ($path, @more) : $path;
}

sub deactivate_volume {
    my ($class, $storeid, $scfg, $volname, $snap, $cache) = @_;
    if (!$snap) {
        # Another VM may be about to open its export.
        return 1 if is_common($class, $volname);
        # The export ends even if its member is down.
        my ($name, $path) = (name_of($scfg, $volname), eval { file_of($class, $scfg, $volname) });
        # An export that is still open, as by another guest, ends by itself later.
        local $BUSY_SECONDS = 0;
        eval { end_export($name, $path); 1 } or $@ =~ /is in use by a guest/ or warn $@;
        # Otherwise an announcement ends by itself, too.
        run('lunfs', 'detach', $name) if $path && is_mounted($path);
        return 1;
    }
    my $disk = disk_path($class, $scfg, $volname) // return 1;
    my $snapshot = snapshots_of($disk)->{$snap} // return 1;
    # Fails if another task still reads the view. It then goes with its snapshot.
    my $view = view_path($disk, $snapshot);
    eval { lunfs_when_unused('disk', 'delete', '--ignore-vm', $view) } if exists_or_die($view);
    return 1;
}

# Whether swtpm's header has no offset for the permanent state.
my sub is_blank_tpm {
    my ($path) = @_;
    sysopen(my $state, $path, O_RDONLY) or die "cannot open '$path': $!\n";
    sysread($state, my $header, 16) // die "cannot read '$path': $!\n";
    return $header !~ /^nilmptws.{4}(?!\0{4})/s;
}

my sub untainted_device { return $_[0] =~ m!^(/dev/loop\d+)$! ? "$1" : die "no loop device\n" }

# swtpm maps its state into memory, which a disk allows through an export or a loop device.
my sub attach_tpm {
    my ($class, $scfg, $volname, $disk) = @_;
    my $file = $disk // $class->filesystem_path($scfg, $volname);
    end_export(name_of($scfg, $volname), $file);
    # The plugin of 0.4.0 has shared it.
    lunfs_when_unused('disk', 'share', '--undo', $disk) if $disk && occasion() eq 'start';
    my $is_new = occasion() ne 'incoming' && is_blank_tpm($file);
    # A loop device does not grow.
    truncate($file, $TPM_BYTES) if ($is_new || $disk) && (-s $file || 0) < $TPM_BYTES;
    # swtpm_setup would delete a regular file.
    my $attached = attach($class, $scfg, $volname, 'tpm', $is_new ? '--loop' : ());
    return untainted_device($attached->{device}) if $attached->{device};
    return $attached->{path} if !$disk || $attached->{path} ne $file;
    return untainted_device(run_or_die('losetup', '--find', '--show', $disk));
}

# pve-container mounts the loop device that the returned path has, or else attaches one itself. A
# second device on the other path would give the file system a second cache.
my sub attach_container {
    my ($class, $scfg, $volname, $file) = @_;
    my ($mount_point, $root) = (arguments_of('__mountpoint_mount') // [])->@*;
    my $name = name_of($scfg, $volname);
    if (!$root || !($scfg->{'lunfs-export'} // 1)) {
        # A device that was never mounted would keep e2fsck out. But during a start, another
        # container may be about to mount one.
        return (!$root || is_exported($name)) && detach_loop_devices($name) || $file;
    }
    my @read_only = $mount_point->{ro} || is_common($class, $volname) ? '--read-only' : ();
    my $attach = sub { attach($class, $scfg, $volname, 'raw', '--loop', @read_only)->{path} };
    my $path = eval { $attach->() };
    die $@ if !$path && $@ !~ /with other options/;
    # A brief mount may have left a device with the other mode.
    return $path // detach_loop_devices($name) // $attach->();
}

sub map_volume {
    my ($class, $storeid, $scfg, $volname, $snap, $hints) = @_;
    my $disk = disk_path($class, $scfg, $volname);
    create_view($disk, $snap) if $disk && $snap;
    return attach_tpm($class, $scfg, $volname, $disk) if !$snap && is_called_by('start_swtpm');
    my $path = $class->filesystem_path($scfg, $volname, $snap);
    return $path if $snap || !is_raw_image($class, $volname) || !is_present($path);
    return attach_container($class, $scfg, $volname, $path);
}

sub unmap_volume {
    my ($class, $storeid, $scfg, $volname, $snap) = @_;
    my $path = eval { file_of($class, $scfg, $volname) };
    detach_loop_devices(name_of($scfg, $volname))
        if !$snap && $path && is_mounted($path) && -e $path;
    return 1;
}

# Snapshots. Proxmox VE pauses or freezes a running guest around those of all its volumes.

# A container's file system is on a loop device, and must be flushed.
sub volume_snapshot_needs_fsfreeze { return 1 }

sub volume_snapshot {
    my ($class, $scfg, $storeid, $volname, $snap) = @_;
    my $disk = disk_path($class, $scfg, $volname)
        // return $class->SUPER::volume_snapshot($scfg, $storeid, $volname, $snap);
    lunfs('snapshot', 'create', snapshot_argument($disk, $snap));
    return undef;
}

# Later snapshots survive a rollback, so none blocks it. The VM may still run at this point.
sub volume_rollback_is_possible {
    my ($class, $scfg, $storeid, $volname, $snap, $blockers) = @_;
    my $disk = disk_path($class, $scfg, $volname);
    snapshot_or_die($disk, $snap) if $disk;
    return 1;
}

sub volume_snapshot_rollback {
    my ($class, $scfg, $storeid, $volname, $snap) = @_;
    my $disk = disk_path($class, $scfg, $volname)
        // return $class->SUPER::volume_snapshot_rollback($scfg, $storeid, $volname, $snap);
    end_export(name_of($scfg, $volname), $disk);
    lunfs_when_unused('snapshot', 'rollback', '--ignore-vm', snapshot_argument($disk, $snap));
    return undef;
}

sub volume_snapshot_delete {
    my ($class, $scfg, $storeid, $volname, $snap, $running) = @_;
    my $disk = disk_path($class, $scfg, $volname)
        // return $class->SUPER::volume_snapshot_delete($scfg, $storeid, $volname, $snap, $running);
    my $snapshots = snapshots_of($disk);
    my $existed = delete $snapshots->{$snap};
    delete_views($disk, values %$snapshots);
    # An interrupted deletion of a VM's snapshot can be repeated.
    $existed
        ? lunfs('snapshot', 'delete', snapshot_argument($disk, $snap))
        : warn "'$disk' has no snapshot '$snap'\n";
    return undef;
}

sub volume_snapshot_info {
    my ($class, $scfg, $storeid, $volname) = @_;
    my $disk = disk_path($class, $scfg, $volname)
        // return $class->SUPER::volume_snapshot_info($scfg, $storeid, $volname);
    my $snapshots = snapshots_of($disk);
    for my $entry (values %$snapshots) {
        my ($year, $month, @day_to_second) = ($entry->{created} =~ /(\d+)/g)[0 .. 5];
        my $time = timegm(reverse(@day_to_second), $month - 1, $year);
        $entry = { id => $entry->{id}, timestamp => $time, 'virtual-size' => $entry->{size} };
    }
    return $snapshots;
}

sub rename_snapshot { die "snapshots on a lunfs storage cannot be renamed\n" }

# Streams. `raw+size` is the size in 8 bytes, little-endian, and then the contents.

my sub read_up_to {
    my ($handle, $length) = @_;
    my $data = '';
    while (length($data) < $length) {
        my $count = sysread($handle, $data, $length - length($data), length($data));
        die "cannot read: $!\n" if !defined($count) && !$!{EINTR};
        last if defined($count) && $count == 0;
    }
    return $data;
}

my sub write_all {
    my ($handle, $data) = @_;
    for (my $done = 0; $done < length($data);) {
        my $count = syswrite($handle, $data, length($data) - $done, $done);
        die "cannot write: $!\n" if !defined($count) && !$!{EINTR};
        $done += $count // 0;
    }
}

# Passes exactly $size bytes to $consume, in chunks with their offsets.
my sub read_chunks {
    my ($handle, $size, $consume) = @_;
    for (my $offset = 0; $offset < $size; $offset += $CHUNK_BYTES) {
        my $length = $size - $offset < $CHUNK_BYTES ? $size - $offset : $CHUNK_BYTES;
        my $chunk = read_up_to($handle, $length);
        die "the image ends before its size of $size bytes\n" if length($chunk) < $length;
        $consume->($chunk, $offset);
    }
}

my sub fill_image {
    my ($path, $stream, $size) = @_;
    sysopen(my $image, $path, O_WRONLY) or die "cannot open '$path': $!\n";
    my $zeroes = "\0" x $CHUNK_BYTES;
    read_chunks($stream, $size, sub {
        my ($chunk, $offset) = @_;
        return if $chunk eq $zeroes;
        sysseek($image, $offset, SEEK_SET) or die "cannot seek in '$path': $!\n";
        write_all($image, $chunk);
    });
    die "the image is longer than its size of $size bytes\n" if read_up_to($stream, 1) ne '';
    $image->sync() && close($image) or die "cannot write '$path': $!\n";
}

# A raw stream has one state. Refusing $with_snapshots keeps a migration from dropping the others.
sub volume_export_formats {
    my ($class, $scfg, $storeid, $volname, $snap, $base_snap, $with_snapshots) = @_;
    return $class->SUPER::volume_export_formats(@_[1 .. 6]) if !is_raw_image($class, $volname);
    return defined($base_snap) ? () : ('raw+size');
}

sub volume_import_formats {
    my ($class, $scfg, $storeid, $volname, $snap, $base_snap, $with_snapshots) = @_;
    return $class->SUPER::volume_import_formats(@_[1 .. 6]) if !is_raw_image($class, $volname);
    return defined($base_snap) ? () : ('raw+size');
}

my sub assert_raw_stream {
    my ($format, $base_snap) = @_;
    die "a raw image is transferred only as 'raw+size', and whole\n"
        if $format ne 'raw+size' || defined($base_snap);
}

# pvesm accepts only the formats that it knows. No other plugin offers 'raw+size' with snapshots, so
# that stands for a stream of `lunfs send`.
my sub lunfs_on_stream {
    my ($stream, $end, @arguments) = @_;
    my $errors = '';
    my $status = PVE::Tools::run_command(
        ['lunfs', @arguments],
        $end eq 'output' ? (output => '>&' . fileno($stream))
        : (input => '<&' . fileno($stream), outfunc => sub { }),
        errfunc => sub { $errors .= "$_[0]\n" },
        noerr => 1,
    );
    die $errors || "lunfs $arguments[0] failed with status $status\n" if $status;
}

sub volume_export {
    my ($class, $scfg, $storeid, $stream, $volname, $format, $snap, @options) = @_;
    assert_available($scfg);
    return $class->SUPER::volume_export(@_[1 .. $#_]) if !is_raw_image($class, $volname);
    assert_raw_stream($format, @options);
    my $disk = $class->filesystem_path($scfg, $volname);
    if ($options[1]) {
        my $last = $snap ? snapshot_argument($disk, $snap) : "$disk\@";
        return lunfs_on_stream($stream, 'output', 'send', '--snapshots', $last);
    }
    # The daemon refuses the export of a damaged snapshot, but no read of the disk itself.
    for my $condition ($snap ? () : @{ lunfs_json('disk', 'info', $disk)->{conditions} // [] }) {
        die "cannot export '$storeid:$volname': $condition->{text}; see `lunfs status`\n"
            if $condition->{name} =~ /^(?:damaged|repaired)$/;
    }
    $class->activate_volume($storeid, $scfg, $volname, $snap);
    my $path = $class->filesystem_path($scfg, $volname, $snap);
    eval {
        sysopen(my $image, $path, O_RDONLY) or die "cannot open it: $!\n";
        my $size = (stat($image))[7] // die "cannot get its size: $!\n";
        write_all($stream, pack('Q<', $size));
        read_chunks($image, $size, sub { write_all($stream, $_[0]) });
    };
    my $error = $@;
    $class->deactivate_volume($storeid, $scfg, $volname, $snap) if $snap;
    die "cannot export '$storeid:$volname': $error" if $error;
    return;
}

# The base class would accept a truncated stream, and leave the image unsynced.
sub volume_import {
    my ($class, $scfg, $storeid, $stream, $volname, $format, $snap, @options) = @_;
    my ($base_snap, $with_snapshots, $may_rename) = @options;
    assert_available($scfg);
    if (!is_raw_image($class, $volname)) {
        my $volid = $class->SUPER::volume_import(@_[1 .. $#_]);
        sync_path(scalar($class->filesystem_path($scfg, $volid =~ s/^[^:]+://r)));
        return $volid;
    }
    assert_raw_stream($format, $base_snap);
    my ($name, $vmid) = ($class->parse_volname($volname))[1, 2];
    $name = undef if $may_rename && is_present(locate(name_of($scfg, $volname), 1));
    if ($with_snapshots) {
        my ($new, $path) = prepare_image($class, $storeid, $scfg, $vmid, 'raw', $name);
        # Proxmox VE never resumes a stream.
        my $clean_up = sub { run('lunfs', 'disk', 'delete', '--ignore-vm', "$path.partial") };
        $clean_up->();
        return "$storeid:$new"
            if eval { lunfs_on_stream($stream, 'input', 'receive', '--promote', $path); 1 };
        my $error = $@;
        $clean_up->();
        die "cannot import '$storeid:$new': $error";
    }
    my $size = number(unpack('Q<', read_up_to($stream, 8)) // die "the stream has no header\n");
    my $new = $class->alloc_image($storeid, $scfg, $vmid, 'raw', $name, $size / 1024);
    eval { fill_image(scalar($class->filesystem_path($scfg, $new)), $stream, $size) };
    if (my $error = $@) {
        eval { $class->free_image($storeid, $scfg, $new, 0, 'raw') };
        warn $@ if $@;
        die "cannot import '$storeid:$new': $error";
    }
    return "$storeid:$new";
}

1;
