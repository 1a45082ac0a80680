# Proxmox VE storage plugin for a mounted lunfs volume. Its place is
# /usr/share/perl5/PVE/Storage/Custom/LunfsPlugin.pm; docs/proxmox.md is its manual.
#
# The storage is a directory storage whose raw images are lunfs disks. All other content is plain
# files, left to the base class.
#
# Invariants:
# - Nothing is created, deleted or listed unless the path is on a lunfs mount.
# - A disk is never read to describe it, as qemu-img would: that stalls its VM on another host.
# - A new or changed name is durable before Proxmox VE records it.
# - Only a VM gets the path of a file export, which ends by itself when it is unused. Tools and
#   containers get the file on the mount, and so does a VM whose export cannot start.
# - QEMU takes no image locks here, so each VM is announced before it opens an image of its own.

package PVE::Storage::Custom::LunfsPlugin;

use strict;
use warnings;

use Cwd qw(realpath);
use Errno qw(ENOENT);
use Fcntl qw(O_RDONLY O_WRONLY SEEK_SET);
use File::Basename qw(basename dirname);
use File::Path qw(make_path);
use File::Spec;
use IO::Handle;
use JSON::PP;
use POSIX qw(ceil);
use Time::HiRes qw(sleep);
use Time::Local qw(timegm);

use PVE::Storage;
use PVE::Tools;

use base qw(PVE::Storage::DirPlugin);

# The newest version of the storage API that the plugin implements.
my $API_MAX = 15;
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
    print_ovmf_drive_commandlines qemu_drive_mirror);
# The images that no VM writes as a disk. They never get snapshots.
my $AUXILIARY = qr!/vm-\d+-(?:cloudinit\.|state-)!;

# A stopped VM's disk is released asynchronously: this often it is tried, 0.1 s apart.
our $BUSY_ATTEMPTS = 30;

# The lunfs command

my sub run {
    my (@command) = @_;
    my ($output, $errors) = ('', '');
    # Preallocation takes as long as it takes, and its job would outlive a killed command.
    my $is_job = "@command" =~ /^\S+ disk create .* --format (?:lazy|eager)\b/;
    my $status = PVE::Tools::run_command(
        \@command,
        outfunc => sub { $output .= "$_[0]\n" },
        errfunc => sub { $errors .= "$_[0]\n" },
        timeout => $is_job ? undef : $COMMAND_SECONDS,
        noerr => 1,
    );
    return ($output, $status ? $errors || "'@command' failed with status $status\n" : undef);
}

my sub run_or_die {
    my ($output, $error) = run(@_);
    # With --json, the last line repeats the error for programs.
    die $error =~ s/\n\K\{.*\}\n\z//r if $error;
    return $output;
}

my sub lunfs { return run_or_die('lunfs', @_) }

my sub lunfs_json { return JSON::PP->new->decode(lunfs(@_, '--json')) }

# Repeats $attempt while it returns a reason, then dies with that.
my sub retry_while_busy {
    my ($attempt) = @_;
    for my $left (reverse 0 .. $BUSY_ATTEMPTS - 1) {
        my $reason = $attempt->() // return;
        die $reason if !$left;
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

# Reads only the mount table, which cannot hang on unreachable storage.
my sub file_system_of {
    my ($path) = @_;
    open(my $table, '<', '/proc/self/mountinfo') or die "cannot read the mount table: $!\n";
    my ($longest, $type) = (0, '');
    while (my $line = <$table>) {
        my ($point, $found) = $line =~ /^(?:\S+ ){4}(\S+) .*? - (\S+)/ or next;
        $point =~ s/\\([0-7]{3})/chr(oct($1))/ge;
        $point =~ s!/?$!/!;
        next if index("$path/", $point) != 0 || length($point) < $longest;
        ($longest, $type) = (length($point), $found);
    }
    return $type;
}

my sub is_mounted { return file_system_of($_[0]{path}) eq 'fuse.lunfs' }

my sub is_on_volume { return file_system_of(realpath($_[0]) // '') eq 'fuse.lunfs' }

my sub assert_mounted {
    my ($scfg) = @_;
    die "no lunfs volume is mounted at '$scfg->{path}'; nothing was done: mount it, and give "
        . "the storage a path without symbolic links\n"
        if !is_mounted($scfg);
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
    return () if !exists_or_die($dir);
    opendir(my $handle, $dir) or die "cannot list '$dir': $!\n";
    return map { /^(.+)\z/s } sort(readdir($handle));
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
    return { map { File::Spec->canonpath($_->{path}) => $_ } @$disks };
}

my sub is_raw_image {
    my ($class, $volname) = @_;
    my ($vtype, $format) = ($class->parse_volname($volname))[0, 6];
    return $vtype eq 'images' && $format eq 'raw';
}

my sub file_of {
    my ($class, $scfg, $volname) = @_;
    return File::Spec->canonpath(scalar($class->filesystem_path($scfg, $volname)));
}

# The path of a volume that is a lunfs disk, else undef.
my sub disk_path {
    my ($class, $scfg, $volname) = @_;
    assert_mounted($scfg);
    return undef if !is_raw_image($class, $volname);
    my $path = file_of($class, $scfg, $volname);
    return disks_in(dirname($path))->{$path} ? $path : undef;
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
# snapshot of the same name.
my sub view_prefix { return dirname($_[0]) . '/.' . basename($_[0]) . '.view-' }

my sub view_path {
    my ($disk, $snapshot) = @_;
    $snapshot->{id} =~ /^([\w-]+)\z/a or die "lunfs printed an unexpected snapshot ID\n";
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
    my ($dir, $prefix) = (dirname($disk), view_prefix($disk));
    my %kept = map { view_path($disk, $_) => 1 } @keep;
    my @views = grep { /^\Q$prefix\E[\w-]+\z/ && !$kept{$_} } map { "$dir/$_" } names_in($dir);
    lunfs_when_unused('disk', 'delete', $_) for @views;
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

# Whether one of these functions is on the call stack. The storage API does not tell its occasions.
my sub is_called_by {
    my %wanted = map { $_ => 1 } @_;
    for (my $depth = 1; my $function = (caller($depth))[3]; $depth++) {
        return 1 if $wanted{ $function =~ s/.*:://r };
    }
    return 0;
}

# The value of `lunfs attach --vm`.
my sub occasion {
    return 'incoming' if $ENV{PVE_MIGRATED_FROM};
    return is_called_by('vm_start_nolock') ? 'start' : 'running';
}

# Whether many VMs may have a volume: an ISO image or the disk of a template.
my sub is_common {
    my ($class, $volname) = @_;
    my ($vtype, $is_base) = ($class->parse_volname($volname))[0, 5];
    return $vtype ne 'images' || $is_base;
}

# A loop device in use is detached at its last close.
my sub detach_loop_devices {
    my ($disk) = @_;
    my $devices = run_or_die('losetup', '--noheadings', '--output', 'NAME', '--associated', $disk);
    for my $device ($devices =~ m!^(/dev/loop\d+)!mg) {
        my (undef, $error) = run('losetup', '--detach', $device);
        warn $error if $error;
    }
}

# File exports

# Proxmox VE takes a killed QEMU for stopped while that still frees its memory.
my sub names_exiting_process {
    my ($pid) = $_[0] =~ /the VM of process (\d+) \(/ or return 0;
    return !readlink("/proc/$pid/exe");
}

# Prepares a volume for a VM, and returns the output of `lunfs attach`. Dies if another VM has it.
my sub attach {
    my ($class, $scfg, $volname, $format) = @_;
    assert_mounted($scfg);
    my $path = file_of($class, $scfg, $volname);
    $format //= ($class->parse_volname($volname))[6] // 'raw';
    # A missing cloud-init image is created at the start, and a link may lead to another storage.
    return { path => $path }
        if $format !~ /^(?:raw|qcow2|tpm)\z/ || !exists_or_die($path) || !is_on_volume($path);
    my @options = ('--format', $format);
    push @options, '--vm', occasion() if !is_common($class, $volname) && $volname !~ $AUXILIARY;
    push @options, '--no-export' if !($scfg->{'lunfs-export'} // 1);
    my $attached;
    retry_while_busy(sub {
        return undef if $attached = eval { lunfs_json('attach', $path, @options) };
        return names_exiting_process($@) ? $@ : die $@;
    });
    warn "'$volname' is attached through the mount: $attached->{warning}\n" if $attached->{warning};
    # Not the output, which is tainted.
    return { %$attached, path => $attached->{path} =~ /^\Q$EXPORTS/ ? "$EXPORTS$path" : $path };
}

my sub is_exported { return file_system_of("$EXPORTS$_[0]") eq 'fuse.lunfs-file' }

# Ends this node's loop devices and export of a file. Dies while a VM has the export open.
my sub end_export {
    my ($disk) = @_;
    if (-e $disk) {
        detach_loop_devices($_) for $disk, is_exported($disk) ? "$EXPORTS$disk" : ();
    }
    # Each attempt itself waits for clients that are leaving.
    local $BUSY_ATTEMPTS = ceil($BUSY_ATTEMPTS / 10);
    retry_while_busy(sub {
        return undef if !is_exported($disk);
        my (undef, $error) = run('lunfs', 'unexport', "$EXPORTS$disk");
        # It may just have ended by itself.
        return undef if !$error || !is_exported($disk);
        die $error if $error !~ /end them/;
        return "'$disk' is in use: $error";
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

# The web interface preselects qcow2 wherever `storage_info` lists it, whatever the default. All other
# callers learn that it works. Proxmox VE 8 asks `plugindata`, and 9 `get_formats`.
sub get_formats {
    my ($class, $scfg, $storeid) = @_;
    my $default = $scfg->{format} // 'raw';
    return { default => $default, valid => { $class->plugindata()->{format}[0]->%*, $default => 1 } };
}

sub plugindata {
    my %content = map { $_ => 1 } qw(images rootdir vztmpl iso backup snippets import none);
    return {
        content => [\%content, { images => 1, rootdir => 1 }],
        format => [{ raw => 1, is_called_by('storage_info') ? () : (qcow2 => 1) }, 'raw'],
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

sub activate_storage {
    my ($class, $storeid, $scfg, $cache) = @_;
    assert_mounted($scfg);
    my $result =
        $class->SUPER::activate_storage($storeid, { %$scfg, 'create-base-path' => 0 }, $cache);
    # pvestatd repeats this, and so also replaces a guard that has ended.
    my $images = File::Spec->canonpath($class->get_subdir($scfg, 'images'));
    my @off = ($scfg->{'lunfs-guard'} // 1) ? () : '--off';
    my (undef, $error) = run('lunfs', 'guard', '--proxmox', $images, @off);
    warn "the VMs on '$storeid' are not guarded: $error" if $error;
    return $result;
}

sub status {
    my ($class, $storeid, $scfg, $cache) = @_;
    return undef if !is_mounted($scfg);
    return $class->SUPER::status($storeid, $scfg, $cache);
}

sub get_identity {
    my ($class, $scfg, $storeid) = @_;
    assert_mounted($scfg);
    return lunfs_json('info', $scfg->{path})->{volume};
}

# Describing volumes

sub filesystem_path {
    my ($class, $scfg, $volname, $snap) = @_;
    my $disk = $snap ? disk_path($class, $scfg, $volname) : undef;
    return $class->SUPER::filesystem_path($scfg, $volname, $snap) if !$disk;
    my $view = view_path($disk, snapshot_or_die($disk, $snap));
    return wantarray ? ($view, ($class->parse_volname($volname))[2, 0]) : $view;
}

sub volume_size_info {
    my ($class, $scfg, $storeid, $volname, $timeout) = @_;
    assert_mounted($scfg);
    return $class->SUPER::volume_size_info($scfg, $storeid, $volname, $timeout)
        if !is_raw_image($class, $volname);
    my $path = file_of($class, $scfg, $volname);
    return undef if !exists_or_die($path);
    my @description = describe_raw($path, disks_in(dirname($path))->{$path});
    return wantarray ? @description : $description[0];
}

sub list_images {
    my ($class, $storeid, $scfg, $vmid, $vollist, $cache) = @_;
    assert_mounted($scfg);
    my $root = File::Spec->canonpath($class->get_subdir($scfg, 'images'));
    my $only = $vollist ? undef : $vmid;
    my $disks = disks_in(defined($only) ? "$root/$only" : $root);
    my @images;
    for my $owner ($only // grep { /^\d+\z/ } names_in($root)) {
        for my $name (grep { /^[^.\s]\S*\.(?:raw|qcow2)\z/ } names_in("$root/$owner")) {
            my $path = "$root/$owner/$name";
            my ($size, $format, $used, $parent, $ctime) = eval {
                $name =~ /\.raw\z/
                    ? describe_raw($path, $disks->{$path})
                    : $class->volume_size_info($scfg, $storeid, "$owner/$name");
            };
            # One damaged or just deleted image must not hide the others.
            warn $@ if $@;
            next if !defined($size);
            # Proxmox VE protects the base of a qcow2 clone by finding it in the clone's ID.
            my $base = ($parent // '') =~ m!^\.\./(\d+/[^/]+)\z! ? "$1/" : '';
            my $volid = "$storeid:$base$owner/$name";
            next if $vollist && !grep { $_ eq $volid } @$vollist;
            my %image = (volid => $volid, vmid => $owner, format => $format, parent => $parent);
            push @images, { %image, size => $size, used => $used, ctime => $ctime };
        }
    }
    return \@images;
}

sub volume_has_feature {
    my ($class, $scfg, $feature, $storeid, $volname, $snap, $running, @more) = @_;
    return $class->SUPER::volume_has_feature(
        $scfg, $feature, $storeid, $volname, $snap, $running, @more,
    ) if !disk_path($class, $scfg, $volname);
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

# Creating, renaming and deleting volumes

# Returns the name and the unused path for a new image, whose directory then exists.
my sub prepare_image {
    my ($class, $storeid, $scfg, $vmid, $format, $name) = @_;
    die "a lunfs storage holds raw and qcow2 images, not '$format'\n"
        if $format ne 'raw' && $format ne 'qcow2';
    $name ||= $class->find_free_diskname($storeid, $scfg, $vmid, $format, 1);
    my ($volname) = "$vmid/$name" =~ m!^(\d+/\w[\w.+=-]*\.\Q$format\E)\z!a
        or die "invalid name '$name' for a $format image of guest '$vmid'\n";
    my $path = $class->filesystem_path($scfg, $volname);
    die "volume '$storeid:$volname' already exists\n" if exists_or_die($path);
    make_path(dirname($path));
    return ($volname, $path);
}

sub alloc_image {
    my ($class, $storeid, $scfg, $vmid, $format, $name, $kib) = @_;
    assert_mounted($scfg);
    $kib = number(sprintf('%.0f', ceil($kib)));
    my ($volname, $path) = prepare_image($class, $storeid, $scfg, $vmid, $format, $name);
    if ($format ne 'raw' || $volname =~ $AUXILIARY) {
        $class->SUPER::alloc_image($storeid, $scfg, $vmid, $format, basename($path), $kib);
        sync_path($path);
    } else {
        my $allocation = $ALLOCATION{ $scfg->{preallocation} // '' } // 'thin';
        eval { lunfs('disk', 'create', $path, '--size', "${kib}K", '--format', $allocation) };
        if (my $error = $@) {
            rmdir(dirname($path));
            die $error;
        }
    }
    sync_path(dirname($path));
    return $volname;
}

# Clones of a disk do not depend on it, so deleting a template needs no check for them.
sub free_image {
    my ($class, $storeid, $scfg, $volname, $is_base, $format) = @_;
    if (my $disk = disk_path($class, $scfg, $volname)) {
        end_export($disk);
        delete_views($disk);
        lunfs_when_unused('disk', 'delete', $disk);
        rmdir(dirname($disk));
        return undef;
    }
    my $path = file_of($class, $scfg, $volname);
    end_export($path);
    # Not as a base: there is no immutable flag to clear.
    my $worker = $class->SUPER::free_image($storeid, $scfg, $volname, 0, $format);
    # On a dead mount the base class reports the file as gone.
    die "cannot delete '$path'\n" if !$worker && exists_or_die($path);
    return $worker;
}

# Returns the new volume name. The caller holds the storage's lock, so the new name stays unused.
my sub move_image {
    my ($class, $storeid, $scfg, $volname, $vmid, $name) = @_;
    my ($vtype, $base, $base_vmid, $format) = ($class->parse_volname($volname))[0, 3, 4, 6];
    die "'$volname' is no image\n" if $vtype ne 'images';
    my $disk = disk_path($class, $scfg, $volname);
    my $old = file_of($class, $scfg, $volname);
    die "volume '$storeid:$volname' does not exist\n" if !exists_or_die($old);
    end_export($old);
    my ($moved, $new) = prepare_image($class, $storeid, $scfg, $vmid, $format, $name);
    delete_views($disk) if $disk;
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
    if (!$disk) {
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
    my ($clone, $path) = prepare_image($class, $storeid, $scfg, $vmid, 'raw', undef);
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
        my $path = file_of($class, $scfg, $volname);
        # An export that is still open ends by itself later.
        eval { end_export($path); 1 } or warn $@;
        # Otherwise an announcement ends by itself, too.
        run('lunfs', 'detach', $path) if is_mounted($scfg);
        return 1;
    }
    my $disk = disk_path($class, $scfg, $volname) // return 1;
    my $snapshot = snapshots_of($disk)->{$snap} // return 1;
    # Fails if another task still reads the view. It then goes with its snapshot.
    my $view = view_path($disk, $snapshot);
    eval { lunfs_when_unused('disk', 'delete', $view) } if exists_or_die($view);
    return 1;
}

# Prints a new loop device for a file. Unlike losetup it stays, since an export outlives its daemon
# only for a process that runs. After two minutes, the device ends with its last user.
my $HOLD_LOOP_DEVICE = <<'END';
    my ($GET_FREE, $SET_FD, $CLR_FD, $name) = (0x4C82, 0x4C00, 0x4C01);
    exit if fork() // die "cannot fork: $!\n";
    POSIX::setsid() && chdir('/');
    for my $left (reverse 0 .. 9) {
        open(my $file, '+<', $ARGV[0]) && open(my $all, '<', '/dev/loop-control') or die "$!\n";
        $name = 'loop' . int(ioctl($all, $GET_FREE, 0) // die "$!\n");
        open(my $device, '+<', "/dev/$name") or die "$!\n";
        ioctl($device, $SET_FD, fileno($file)) ? last : $left || die "$!\n";
    }
    my $use = sub { open(my $it, '<', "/sys/block/$name/diskseq"); scalar(<$it>) };
    my $ours = $use->();
    print "/dev/$name\n";
    open($_, '+<', '/dev/null') for *STDIN, *STDOUT, *STDERR;
    for (my $seconds = 0; $ours && $use->() eq $ours; $seconds += sleep(1)) {
        $seconds == 120 && open(my $device, '<', "/dev/$name") or next;
        ioctl($device, $CLR_FD, 0);
    }
END

# Whether swtpm's header has no offset for the permanent state.
my sub is_blank_tpm {
    my ($path) = @_;
    sysopen(my $state, $path, O_RDONLY) or die "cannot open '$path': $!\n";
    sysread($state, my $header, 16) // die "cannot read '$path': $!\n";
    return $header !~ /^nilmptws.{4}(?!\0{4})/s;
}

my sub loop_device_by {
    run_or_die(@_) =~ m!^(/dev/loop\d+)$! or die "there is no loop device for '$_[-1]'\n";
    return "$1";
}

# swtpm maps its state into memory, which a disk allows through an export or a loop device.
my sub attach_tpm {
    my ($class, $scfg, $volname, $disk) = @_;
    my $file = file_of($class, $scfg, $volname);
    end_export($file);
    # The plugin of 0.4.0 has shared it.
    lunfs_when_unused('disk', 'share', '--off', $disk) if $disk && occasion() eq 'start';
    my $is_new = occasion() ne 'incoming' && is_blank_tpm($file);
    # A loop device does not grow.
    truncate($file, $TPM_BYTES) if ($is_new || $disk) && (-s $file || 0) < $TPM_BYTES;
    my ($path, $is_announced) = attach($class, $scfg, $volname, 'tpm')->@{qw(path announced)};
    # swtpm_setup would delete a regular file.
    return loop_device_by('perl', '-MPOSIX ()', '-e', $HOLD_LOOP_DEVICE, $path)
        if $is_new && $path ne $file;
    return $path if !$disk || $path ne $file;
    # A daemon of 0.4.0 cannot take it from the source of a migration.
    lunfs_when_unused('disk', 'share', $disk) if !$is_announced;
    return loop_device_by('losetup', '--find', '--show', $disk);
}

sub map_volume {
    my ($class, $storeid, $scfg, $volname, $snap, $hints) = @_;
    my $disk = disk_path($class, $scfg, $volname);
    create_view($disk, $snap) if $disk && $snap;
    return attach_tpm($class, $scfg, $volname, $disk) if !$snap && is_called_by('start_swtpm');
    return scalar($class->filesystem_path($scfg, $volname, $snap));
}

sub unmap_volume {
    my ($class, $storeid, $scfg, $volname, $snap) = @_;
    my $path = file_of($class, $scfg, $volname);
    detach_loop_devices($path) if !$snap && is_mounted($scfg) && -e $path;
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
    end_export($disk);
    lunfs_when_unused('snapshot', 'rollback', snapshot_argument($disk, $snap));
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
    assert_mounted($scfg);
    return $class->SUPER::volume_export(@_[1 .. $#_]) if !is_raw_image($class, $volname);
    assert_raw_stream($format, @options);
    my $disk = $class->filesystem_path($scfg, $volname);
    if ($options[1]) {
        my $last = $snap ? snapshot_argument($disk, $snap) : "$disk\@";
        return lunfs_on_stream($stream, 'output', 'send', '--snapshots', $last);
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
    assert_mounted($scfg);
    if (!is_raw_image($class, $volname)) {
        my $volid = $class->SUPER::volume_import(@_[1 .. $#_]);
        sync_path(scalar($class->filesystem_path($scfg, $volid =~ s/^[^:]+://r)));
        return $volid;
    }
    assert_raw_stream($format, $base_snap);
    my ($name, $vmid) = ($class->parse_volname($volname))[1, 2];
    $name = undef if $may_rename && exists_or_die(scalar($class->filesystem_path($scfg, $volname)));
    if ($with_snapshots) {
        my ($new, $path) = prepare_image($class, $storeid, $scfg, $vmid, 'raw', $name);
        # Proxmox VE never resumes a stream.
        my $clean_up = sub { run('lunfs', 'disk', 'delete', "$path.partial") };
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
