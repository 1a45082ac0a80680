# The least of Proxmox VE that the plugin needs for images, so that its tests run anywhere.
# It has no configuration file, and its lock of a storage only shows as $StandIn::LOCKS.

package StandIn;

use strict;
use warnings;

# How often the lock of a storage was taken, and whether it is held.
our ($LOCKS, $IS_LOCKED) = (0, 0);

$INC{$_} = __FILE__ for qw(PVE/Tools.pm PVE/Storage.pm PVE/Storage/DirPlugin.pm);

package PVE::Tools {
    use File::Temp qw(tempfile);
    use IPC::Open3 qw(open3);

    sub file_get_contents { open(my $file, '<', $_[0]) or die "$!\n"; local $/; return <$file> }

    sub getxattr {
        my ($path, $name, $value) = (@_, "\0" x 1024);
        require 'syscall.ph';
        my $length = syscall(SYS_getxattr(), $path, $name, $value, length($value));
        return $length < 0 ? undef : substr($value, 0, $length);
    }

    sub run_command {
        my ($command, %options) = @_;
        my $errors = tempfile();
        my ($input, $output) = @options{qw(input output)};
        my $pid = open3($input, $output, '>&' . fileno($errors), @$command);
        close($input) if !$options{input};
        $options{outfunc}->(s/\n\z//r) for $options{output} ? () : <$output>;
        waitpid($pid, 0);
        my $status = $?;
        seek($errors, 0, 0);
        $options{errfunc}->(s/\n\z//r) for <$errors>;
        my $why = $status & 127 ? 'got signal ' . ($status & 127) : 'exit code ' . ($status >> 8);
        die "command '@$command' failed: $why\n" if $status && !$options{noerr};
        return $status;
    }
}

package PVE::Storage::Plugin {
    sub file_size_info { return (-s $_[0], $_[2], -s $_[0], undef, 0) }
}

package PVE::Storage::DirPlugin {
    use File::Path qw(make_path);
    use List::Util qw(first);

    sub parse_volname {
        return ($1, $2) if $_[1] =~ m!^(iso|backup)/([^/]+)\z!;
        my ($vmid, $name, $format) = $_[1] =~ m!^(\d+)/([^/]+\.(\w+))\z! or die "no image: $_[1]\n";
        my $vtype = PVE::Storage->APIVER < 17 ? 'images' : $name =~ /-state-/ ? 'vm-state' : 'vm-vol';
        return ($vtype, $name, $vmid, undef, undef, scalar($name =~ /^base-/), $format);
    }

    sub get_subdir {
        my %names = (iso => 'template/iso', backup => 'dump');
        return "$_[1]{path}/" . ($names{ $_[2] } // $_[2] =~ s/^vm-.*/images/r);
    }

    sub filesystem_path {
        my ($class, $scfg, $volname, $snap) = @_;
        die "a plain file has no snapshots\n" if $snap;
        my ($vtype, $name, $vmid) = $class->parse_volname($volname);
        my $path = join('/', $class->get_subdir($scfg, $vtype), $vmid // (), $name);
        return wantarray ? ($path, ($class->parse_volname($volname))[2, 0]) : $path;
    }

    sub path { return $_[0]->filesystem_path(@_[1, 2, 4]) }

    sub qemu_blockdev_options {
        my $path = $_[0]->path(@_[1, 3, 2], $_[5]{'snapshot-name'});
        return { driver => 'file', filename => $path };
    }

    sub find_free_diskname {
        my ($class, $storeid, $scfg, $vmid, $format) = @_;
        my $taken = join(' ', map { $_->{volid} } $class->list_images($storeid, $scfg, $vmid)->@*);
        return "vm-$vmid-disk-" . first(sub { $taken !~ /-disk-$_\./ }, 0 .. 99) . ".$format";
    }

    sub alloc_image {
        my ($class, $storeid, $scfg, $vmid, $format, $name, $kib) = @_;
        my $path = $class->filesystem_path($scfg, "$vmid/$name");
        system('qemu-img', 'create', '-q', '-f', $format, $path, "${kib}K") == 0 or die "failed\n";
    }

    sub cluster_lock_storage {
        my ($class, $storeid, $shared, $timeout, $work) = @_;
        local $StandIn::IS_LOCKED = ++$StandIn::LOCKS;
        return $work->();
    }

    sub get_volume_attribute { return undef }

    sub list_volumes {
        my ($class, $storeid, $scfg, $vmid, $vtypes) = @_;
        my @files = glob($class->get_subdir($scfg, @$vtypes) . '/*.{iso,zst}');
        my $prefix = "$storeid:@$vtypes/";
        return [map { +{ volid => s!.*/!$prefix!r, protected => -e "$_.protected" } } @files];
    }

    sub activate_storage { make_path("$_[2]{path}/images", "$_[2]{path}/template/iso") }

    sub activate_volume { -e $_[0]->filesystem_path(@_[2, 3, 4]) or die "it does not exist\n" }

    sub volume_has_feature { return undef }

    sub status {
        open(my $stat, '-|', 'stat', '-f', '-c', '%S %b %a %f', $_[2]{path}) or die "$!\n";
        my ($unit, $total, $available, $free) = split(' ', <$stat>);
        return ($total * $unit, $available * $unit, ($total - $free) * $unit, 1);
    }
}

package PVE::Storage {
    my $plugin = 'PVE::Storage::Custom::LunfsPlugin';

    sub APIVER { return $ENV{LUNFS_PVE_API} // 17 }

    sub archive_auxiliaries_remove { unlink("$_[0].notes") }

    # Each function takes the configuration and a volume ID. The arguments of its method are
    # the storage's configuration (c) and ID (s), the volume name (v), and further ones by number.
    my %methods = (
        qemu_blockdev_options => 'qemu_blockdev_options c s v 0 1',
        map_volume => 'map_volume s c v 0',
        unmap_volume => 'unmap_volume s c v 0',
        volume_resize => 'volume_resize c s v 0 1 2',
        volume_snapshot_needs_fsfreeze => 'volume_snapshot_needs_fsfreeze',
        map({ $_ => "$_ c s v 0 1 2" } qw(volume_export_formats volume_import_formats)),
        map({ $_ => "$_ c s v 0 1" } qw(volume_size_info volume_snapshot volume_snapshot_info
            volume_rollback_is_possible volume_snapshot_rollback volume_snapshot_delete)),
    );

    my sub call {
        my ($signature, $cfg, $volid, @more) = @_;
        my ($storeid, $volname) = split(/:/, $volid, 2);
        my %values = (c => $cfg->{ids}{$storeid}, s => $storeid, v => $volname);
        my ($method, @order) = split(' ', $signature);
        return $plugin->$method(map { /\d/ ? $more[$_] : $values{$_} } @order);
    }

    my sub locked {
        my @call = @_;
        return $plugin->cluster_lock_storage($_[2] =~ s/:.*//r, 1, undef, sub { call(@call) });
    }

    my sub volid_of { return ($_[2] =~ s/:.*//r) . ':' . locked(@_) }

    for my $function (keys %methods) {
        no strict 'refs';
        *{$function} = sub { call($methods{$function}, @_) };
    }

    # Calls the method directly, like the real one: the plugin looks at the call stack.
    sub path {
        my ($storeid, $volname) = split(/:/, $_[1], 2);
        return $plugin->path($_[0]{ids}{$storeid}, $volname, $storeid, $_[2]);
    }

    sub storage_info {
        my %info = map { $_ => $plugin->get_formats($_[0]{ids}{$_}) } keys $_[0]{ids}->%*;
        $_ = { format => [$_->@{qw(valid default)}] } for values %info;
        return \%info;
    }

    sub resolve_format_hint {
        my $formats = $plugin->get_formats($_[0]{ids}{ $_[1] });
        return $formats->{valid}{ $_[2] } ? $_[2] : $formats->{default};
    }

    sub vdisk_free { (locked('free_image s c v', @_) // return)->() }
    sub rename_volume { locked('rename_volume c s v 0 1', @_) }
    sub activate_storage { call('activate_storage s c', @_) }
    sub vdisk_alloc { volid_of('alloc_image s c 0 1 2 3', @_) }
    sub vdisk_clone { volid_of('clone_image c s v 0 1', @_) }
    sub vdisk_create_base { volid_of('create_base s c v', @_) }
    sub vdisk_list { return { $_[1] => call('list_images s c 0 1', @_) } }
    sub activate_volumes { call('activate_volume s c v 0', $_[0], $_, $_[2]) for $_[1]->@* }
    sub deactivate_volumes { call('deactivate_volume s c v 0', $_[0], $_, $_[2]) for $_[1]->@* }
    sub volume_has_feature { call('volume_has_feature c 0 s v 1 2', @_[0, 2, 1, 3, 4]) }
    sub volume_export { call('volume_export c s 0 v 1 2 3 4', @_[0, 2, 1, 3 .. 6]) }
    sub volume_import { call('volume_import c s 0 v 1 2 3 4 5', @_[0, 2, 1, 3 .. 7]) }
}

1;
