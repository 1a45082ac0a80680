# Runs the plugin's calls through PVE::Storage, against two mounts of one empty volume:
#
#     LUNFS=/usr/bin/lunfs perl -T plugin.t MOUNT_A MOUNT_B [PART]...
#
# Each part is a file beside this one; all run by default. LUNFS_PVE_MODULES names the directories
# with Proxmox VE's modules, separated by colons; without it, StandIn.pm replaces them.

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
our ($mount_a, $mount_b) = map { trusted(File::Spec->rel2abs($_)) } splice(@ARGV, 0, 2);
my @parts = @ARGV;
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
our $empty = tempdir(CLEANUP => 1);
my %paths = (n1 => $mount_a, n2 => $mount_b, unmounted => $empty);
our %content = map { $_ => 1 } qw(images rootdir iso vztmpl backup snippets);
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
$PVE::Storage::Custom::LunfsPlugin::BUSY_SECONDS = 100;

sub refused_at_once {
    local $PVE::Storage::Custom::LunfsPlugin::BUSY_SECONDS = 0;
    refused(@_);
}

for my $part (@parts ? @parts : qw(images callers containers backups moves vms)) {
    require "$here/" . trusted($part) . '.pl';
}
is_deeply(volids('n1'), [], 'no test has left an image');

done_testing();
