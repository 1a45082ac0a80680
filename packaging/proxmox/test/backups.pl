# The part of plugin.t in which QEMU makes a backup, as for vzdump and Proxmox Backup Server.
#
# The guest writes through a copy-before-write filter, which saves old data to a fleecing image. The
# job reads that state, and copies what a dirty bitmap names.

use strict;
use warnings;

our ($cfg, $has_exports, $MIB, $mount_a);

pve('activate_storage', 'n1');

# As the function of this name in qemu-server 8.
sub attach_fleecing_images { return scalar(PVE::Storage::path($cfg, @_)) }

# Returns a function that runs a command of QMP, or waits for an event.
sub start_qemu {
    my @monitor = qw(--chardev stdio,id=qmp --monitor qmp);
    my $pid = open2(my $output, my $input, 'qemu-storage-daemon', @monitor);
    my @events;
    my $next = sub {
        my $message = decode_json(<$output> // die "QEMU has ended\n");
        push @events, $message if $message->{event};
        die "$message->{error}{desc}\n" if $message->{error};
        return $message;
    };
    return sub {
        my ($command, %arguments) = @_;
        if ($command =~ /^[A-Z]/) {
            $next->() until grep { $_->{event} eq $command } @events;
            return (grep { $_->{event} eq $command } splice(@events))[0]{data};
        }
        print $input JSON::PP::encode_json({ execute => $command, arguments => \%arguments }), "\n";
        return waitpid($pid, 0) if $command eq 'quit';
        my $reply;
        $reply = $next->()->{return} until $reply;
        return $reply;
    };
}

sub back_up_through_restart {
    my ($format, $attach_fleecing) = @_;
    my ($dir, $kib) = (tempdir(CLEANUP => 1), (8 << 10) + 0.5);
    my $disk = pve('vdisk_alloc', 'n1', 400, 'raw', undef, $kib);
    my $fleecing = pve('vdisk_alloc', 'n1', 400, $format, "vm-400-fleece-0.$format", $kib);
    put(path_of($disk), 'o' x (4 * $MIB));
    put("$dir/backup", "\0", $kib * 1024 - 1);

    my $qemu = start_qemu();
    my $add = sub { $qemu->('blockdev-add', 'node-name' => @_) };
    my $file = sub { (file => { driver => 'file', filename => $_[0], locking => 'off' }) };
    my $serve = sub {
        $qemu->('block-export-add', type => 'nbd', id => $_[0], 'node-name' => $_[0], writable => \1);
    };
    my $write = sub {
        my ($node, @ranges) = @_;
        my @commands = map { ('-c', "write -q -P $_") } @ranges;
        system(qw(qemu-io -f raw), @commands, "nbd+unix:///$node?socket=$dir/nbd") == 0 or die;
    };
    $qemu->('qmp_capabilities');
    $qemu->('nbd-server-start', addr => { type => 'unix', data => { path => "$dir/nbd" } });
    $add->('disk', driver => 'raw', $file->(vm_start_nolock(\&attach, $disk)));
    $add->('target', driver => 'raw', $file->("$dir/backup"));
    my @job = ('job-id' => 'backup', target => 'target');
    $qemu->('block-dirty-bitmap-add', node => 'disk', name => 'dirty');
    $qemu->('blockdev-backup', @job, device => 'disk', sync => 'full');
    is($qemu->('BLOCK_JOB_COMPLETED')->{error}, undef, 'the first backup');
    $serve->('disk');
    $write->('disk', '1 1M 5M', '2 8M 512');
    $qemu->('block-export-del', id => 'disk');
    $qemu->('BLOCK_EXPORT_DELETED');

    pve('volume_snapshot', $disk, 'wanted');
    $add->('fleecing', driver => $format, $file->($attach_fleecing->($fleecing)));
    $add->('guest', driver => 'copy-before-write', file => 'disk', target => 'fleecing');
    $add->('access', driver => 'snapshot-access', file => 'guest');
    my @bitmap = (node => 'access', name => 'dirty');
    $qemu->('block-dirty-bitmap-add', @bitmap);
    $qemu->('block-dirty-bitmap-merge',
        node => 'access', target => 'dirty', bitmaps => [{ node => 'disk', name => 'dirty' }]);
    my @incremental = (sync => 'bitmap', bitmap => 'dirty', 'bitmap-mode' => 'on-success');
    $qemu->('blockdev-backup', @job, @incremental, device => 'access', speed => 1024);
    $serve->('guest');
    $write->('guest', '3 4M 1M');
    lunfs('restart', $mount_a);
    $write->('guest', '4 2M 2M', '5 8M 512');
    my $job = $qemu->('query-block-jobs')->[0];
    ok($job->{offset} < $job->{len} && $job->{len} < 6 * $MIB, 'the job has only the changes');
    $qemu->('block-job-set-speed', device => 'backup', speed => 0);
    is($qemu->('BLOCK_JOB_COMPLETED')->{error}, undef, 'it completes');
    $qemu->('quit');

    pve('activate_volumes', [$disk], 'wanted');
    ok(contents("$dir/backup") eq contents(path_of($disk, 'wanted')), 'and equals the disk');
    is(substr(contents(path_of($disk)), 4 * $MIB - 1, 2), "\4\3", 'the guest has its writes');
    pve('deactivate_volumes', [$disk, $fleecing]);
    pve('vdisk_free', $_) for $disk, $fleecing;
}

for ([qcow2 => \&attach], [raw => \&attach_fleecing_images]) {
    my ($format, $attach_fleecing) = @$_;
    subtest "a backup with a fleecing image in $format goes through a restart" => sub {
        plan skip_all => 'needs Linux 6.9' if !$has_exports;
        back_up_through_restart($format, $attach_fleecing);
    };
}

1;
