# The Proxmox VE storage type `ashlar`. See docs/how-to/proxmox.md.
#
# Each method runs one operation of `ashlar proxmox` and converts its JSON result. Names, ownership and fencing are
# decided there, in services/clients/proxmox.
#
# Proxmox VE runs in taint mode, and passes what a plugin returns to other programs. Every value therefore goes through
# `checked` on its way to or from the command.
package PVE::Storage::Custom::AshlarPlugin;

use strict;
use warnings;

use Fcntl qw(SEEK_END);
use JSON::PP ();
use List::Util qw(any max min);

use PVE::Tools ();

use parent 'PVE::Storage::Plugin';

our $PROGRAM = '/usr/bin/ashlar';
# Replicated to all Proxmox VE nodes, and readable only by root.
our $CREDENTIAL_DIRECTORY = '/etc/pve/priv/storage';

my $OLDEST_API = 11;
my $NEWEST_API = 16;

# Seconds until the command is killed. The default ends an operation before Proxmox VE aborts the holder of the storage
# lock, after 60 s. The operations with a longer limit run without that lock. 0 means no limit.
# An activation waits up to 15 minutes for the cluster, and then reports why it has failed.
my $DEFAULT_TIMEOUT = 55;
my %TIMEOUT = (status => 8, activate => 1200, resize => 180, rollback => 0);

my $STREAM_FORMAT = 'raw+size';

my $DISK = qr/(?:vm|base)-[0-9]+-[A-Za-z0-9_.-]+/;
my %PATTERN = (
    'device path' => qr{/[A-Za-z0-9_.:@/-]+},
    'disk name' => $DISK,
    'number' => qr/[0-9]+/,
    'pool class' => qr/[A-Za-z0-9][A-Za-z0-9_.-]*/,
    'snapshot name' => qr/[A-Za-z0-9_-]+/,
    'storage ID' => qr/[A-Za-z][A-Za-z0-9_.-]*/,
    'volume name' => qr{(?:$DISK/)?$DISK},
);

# What each feature applies to: a disk, a template's disk, or a snapshot.
my %FEATURES = (
    clone => [qw(template snapshot)],
    copy => [qw(disk template snapshot)],
    rename => [qw(disk)],
    snapshot => [qw(disk snapshot)],
    sparseinit => [qw(disk template)],
    template => [qw(disk)],
);

# Every entry of this type is shared, without an option that could be forgotten.
push @PVE::Storage::Plugin::SHARED_STORAGE, 'ashlar';

# Returns the value untainted, or dies if it is not of this kind.
sub checked {
    my ($kind, $value) = @_;
    $value //= '';
    my ($match) = $value =~ /\A($PATTERN{$kind})\z/;
    return $match if defined $match;
    my $expected = $kind =~ /\A(?:disk|volume) name\z/ ? '; expected vm-VMID-NAME, such as vm-100-disk-0' : '';
    die "ashlar: invalid $kind '$value'$expected\n";
}

sub number {
    my ($value) = @_;
    return 0 + checked('number', $value);
}

# Returns `--NAME=VALUE`, or nothing for an undefined or empty value.
sub option {
    my ($name, $kind, $value) = @_;
    return if !length $value;
    # In a statement of its own, because one that also reads the tainted value has a tainted result.
    my $untainted = checked($kind, $value);
    return "--$name=$untainted";
}

sub snapshot_option {
    my ($snapshot) = @_;
    return option('snapshot', 'snapshot name', $snapshot);
}

sub placement_options {
    my ($scfg) = @_;
    return (
        option('replicas', 'number', $scfg->{'ashlar-replicas'}),
        option('class', 'pool class', $scfg->{'ashlar-class'}),
        ($scfg->{sparse} ? '--thin' : ()),
    );
}

# The name without the template that precedes it in a linked clone.
sub disk_name {
    my ($volname) = @_;
    return (__PACKAGE__->parse_volname($volname))[1];
}

sub credential_file {
    my ($storeid) = @_;
    return "$CREDENTIAL_DIRECTORY/" . checked('storage ID', $storeid) . '.ashlar';
}

sub run_with_credential {
    my ($credential, $storeid, $operation, @arguments) = @_;
    my @command = ($PROGRAM, 'proxmox', '--storage', checked('storage ID', $storeid), '--credential', $credential);
    my $output = '';
    my @messages;
    my $result = eval {
        PVE::Tools::run_command(
            [@command, $operation, @arguments],
            timeout => $TIMEOUT{$operation} // $DEFAULT_TIMEOUT,
            outfunc => sub { $output .= $_[0] },
            errfunc => sub {
                my ($line) = @_;
                # A warning goes to the task's log at once.
                if ($line =~ /\Aashlar: (warning: .*)/) {
                    warn "storage '$storeid': $1\n";
                } else {
                    push @messages, $line;
                }
            },
        );
        JSON::PP::decode_json($output);
    };
    return $result if $result;

    # The web interface shows only the last line of a failed task.
    my $message = join(' ', split(' ', "@messages" || $@)) =~ s/\A(?:ashlar|error): //r;
    die "storage '$storeid': $message\n";
}

sub run {
    my ($storeid, @arguments) = @_;
    return run_with_credential(credential_file($storeid), $storeid, @arguments);
}

# Runs an operation that creates or renames a volume, and returns the volume's name.
sub run_for_name {
    my ($storeid, @arguments) = @_;
    return checked('volume name', run($storeid, @arguments)->{volname});
}

# Dies if only the current credential sees disks. One that no longer works can be replaced by any other.
sub check_disks_remain {
    my ($storeid, $candidate) = @_;
    my $has_disks = eval { run($storeid, 'status')->{used} };
    return if !$has_disks || run_with_credential($candidate, $storeid, 'status')->{used};
    die "storage '$storeid' would lose its disks, because the new credential is for another project or cluster; "
        . "create one for the same project, or add another storage\n";
}

# Replaces the entry's credential only if the cluster accepts the new one.
sub store_credential {
    my ($storeid, $credential) = @_;
    die "storage '$storeid' needs a credential; pass the file from 'ashlar credential create' with --keyring\n"
        if !defined $credential;

    my $file = credential_file($storeid);
    my $candidate = "$file.new";
    mkdir $CREDENTIAL_DIRECTORY, 0700;
    PVE::Tools::file_set_contents($candidate, $credential, 0600);
    eval {
        run_with_credential($candidate, $storeid, 'check');
        check_disks_remain($storeid, $candidate) if -e $file;
        rename $candidate, $file or die "failed to write $file: $!\n";
        1;
    } or do {
        my $error = $@;
        unlink $candidate;
        die $error;
    };
    return;
}

# Registration

# Proxmox VE warns about a plugin whose version is below its own, and refuses one whose version is above.
sub api {
    return max($OLDEST_API, min(PVE::Storage::APIVER(), $NEWEST_API));
}

sub type {
    return 'ashlar';
}

sub plugindata {
    return {
        content => [{ images => 1, rootdir => 1 }, { images => 1, rootdir => 1 }],
        format => [{ raw => 1 }, 'raw'],
        'sensitive-properties' => { keyring => 1 },
    };
}

# All plugins share one namespace of properties, hence the prefix.
sub properties {
    return {
        'ashlar-replicas' => {
            description => 'Number of replicas of new disks.',
            type => 'integer',
            minimum => 1,
            maximum => 3,
        },
        'ashlar-class' => { description => 'Pool class of new disks.', type => 'string' },
    };
}

# The credential uses the existing property `keyring`, because pvesm reads that one from a file. With a property of our
# own, the private key would be on the command line.
sub options {
    my @names = qw(ashlar-class ashlar-replicas bwlimit content disable keyring nodes sparse);
    return { map { $_ => { optional => 1 } } @names };
}

# Storage entries

sub on_add_hook {
    my ($class, $storeid, $scfg, %sensitive) = @_;
    store_credential($storeid, $sensitive{keyring});
    return;
}

sub on_update_hook {
    my ($class, $storeid, $update, %sensitive) = @_;
    store_credential($storeid, $sensitive{keyring}) if exists $sensitive{keyring};
    return;
}

sub on_delete_hook {
    my ($class, $storeid) = @_;
    my $file = credential_file($storeid);
    unlink $file or $!{ENOENT} or die "failed to delete $file: $!\n";
    return;
}

# There is nothing to mount: each volume is connected when it is activated. This must not fail while the cluster is
# down, because the start of a guest calls it before activate_volume, which waits.
sub activate_storage {
    return 1;
}

sub status {
    my ($class, $storeid, $scfg) = @_;
    my $status = run($storeid, 'status', placement_options($scfg));
    return ((map { number($status->{$_}) } qw(total available used)), 1);
}

# Volumes

sub parse_volname {
    my ($class, $volname) = @_;
    my ($name, $template) = reverse split m{/}, checked('volume name', $volname);
    my ($kind, $vmid) = split /-/, $name;
    my $template_vmid = $template && (split /-/, $template)[1];
    return ('images', $name, $vmid, $template, $template_vmid, $kind eq 'base' ? 1 : 0, 'raw');
}

sub volume_has_feature {
    my ($class, $scfg, $feature, $storeid, $volname, $snapshot) = @_;
    my $is_template = ($class->parse_volname($volname))[5];
    my $subject = $snapshot ? 'snapshot' : $is_template ? 'template' : 'disk';
    return (any { $_ eq $subject } @{ $FEATURES{$feature} // [] }) ? 1 : 0;
}

sub list_images {
    my ($class, $storeid, $scfg, $vmid, $volids) = @_;
    my @images = map {
        +{
            volid => "$storeid:" . checked('volume name', $_->{volname}),
            vmid => number($_->{vmid}),
            size => number($_->{size}),
            parent => $_->{parent} && checked('disk name', $_->{parent}),
            format => 'raw',
        }
    } @{ run($storeid, 'list') };

    if ($volids) {
        my %is_wanted = map { $_ => 1 } @$volids;
        return [grep { $is_wanted{ $_->{volid} } } @images];
    }
    return [grep { !defined $vmid || $_->{vmid} == $vmid } @images];
}

sub volume_size_info {
    my ($class, $scfg, $storeid, $volname) = @_;
    my $info = run($storeid, 'info', disk_name($volname));
    my $size = number($info->{size});
    return $size if !wantarray;
    # Proxmox VE needs a number, so an unknown usage counts as full.
    return ($size, 'raw', number($info->{used} // $size), $info->{parent} && checked('disk name', $info->{parent}));
}

sub alloc_image {
    my ($class, $storeid, $scfg, $vmid, $format, $name, $kibibytes) = @_;
    die "storage '$storeid' does not support the format '$format'; use raw\n" if $format ne 'raw';
    return run_for_name(
        $storeid, 'allocate',
        option('vmid', 'number', $vmid),
        option('name', 'disk name', $name),
        option('size', 'number', int($kibibytes * 1024)),
        placement_options($scfg),
    );
}

sub free_image {
    my ($class, $storeid, $scfg, $volname) = @_;
    run($storeid, 'free', disk_name($volname));
    return;
}

sub volume_resize {
    my ($class, $scfg, $storeid, $volname, $bytes, $running, $snapshot) = @_;
    die "storage '$storeid' cannot resize a snapshot\n" if $snapshot;
    run($storeid, 'resize', disk_name($volname), option('size', 'number', $bytes));
    return;
}

sub create_base {
    my ($class, $storeid, $scfg, $volname) = @_;
    return run_for_name($storeid, 'template', disk_name($volname));
}

sub clone_image {
    my ($class, $scfg, $storeid, $volname, $vmid, $snapshot) = @_;
    my @options = (option('vmid', 'number', $vmid), snapshot_option($snapshot));
    return run_for_name($storeid, 'clone', disk_name($volname), @options);
}

sub rename_volume {
    my ($class, $scfg, $storeid, $volname, $vmid, $new_name) = @_;
    $vmid //= ($class->parse_volname($new_name || $volname))[2];
    my @options = (option('vmid', 'number', $vmid), option('name', 'disk name', $new_name && disk_name($new_name)));
    return "$storeid:" . run_for_name($storeid, 'rename', disk_name($volname), @options);
}

# Devices

# Proxmox VE asks for the path of a cloud-init disk before it allocates the disk.
sub path {
    my ($class, $scfg, $volname, $storeid, $snapshot) = @_;
    my ($content, $name, $vmid) = $class->parse_volname($volname);
    my $path = checked('device path', run($storeid, 'path', $name, snapshot_option($snapshot))->{path});
    return wantarray ? ($path, $vmid, $content) : $path;
}

# The inherited method needs the device to exist, which it does not for `qm showcmd` of a stopped VM.
sub qemu_blockdev_options {
    my ($class, $scfg, $storeid, $volname, $machine_version, $options) = @_;
    my $path = $class->path($scfg, $volname, $storeid, $options->{'snapshot-name'});
    return { driver => 'host_device', filename => $path };
}

sub activate_volume {
    my ($class, $storeid, $scfg, $volname, $snapshot) = @_;
    run($storeid, 'activate', disk_name($volname), snapshot_option($snapshot));
    return 1;
}

sub deactivate_volume {
    my ($class, $storeid, $scfg, $volname, $snapshot) = @_;
    run($storeid, 'deactivate', disk_name($volname), snapshot_option($snapshot));
    return 1;
}

# Snapshots

# A container's file system is mounted on the host, whose page cache a snapshot would otherwise miss.
sub volume_snapshot_needs_fsfreeze {
    return 1;
}

sub volume_snapshot {
    my ($class, $scfg, $storeid, $volname, $snapshot) = @_;
    run($storeid, 'snapshot', disk_name($volname), snapshot_option($snapshot));
    return;
}

sub volume_snapshot_info {
    my ($class, $scfg, $storeid, $volname) = @_;
    my %snapshots;
    for my $snapshot (@{ run($storeid, 'snapshots', disk_name($volname)) }) {
        $snapshots{ $snapshot->{name} } = { id => $snapshot->{id}, timestamp => number($snapshot->{timestamp}) };
    }
    return \%snapshots;
}

sub volume_snapshot_rollback {
    my ($class, $scfg, $storeid, $volname, $snapshot) = @_;
    run($storeid, 'rollback', disk_name($volname), snapshot_option($snapshot));
    return;
}

sub volume_snapshot_delete {
    my ($class, $scfg, $storeid, $volname, $snapshot) = @_;
    run($storeid, 'delete-snapshot', disk_name($volname), snapshot_option($snapshot));
    return;
}

# Streams, for `pvesm export`, `pvesm import` and migration between Proxmox VE clusters

sub volume_import_formats {
    my ($class, $scfg, $storeid, $volname, $snapshot, $base_snapshot, $with_snapshots) = @_;
    return $with_snapshots || defined $base_snapshot ? () : ($STREAM_FORMAT);
}

sub volume_export_formats {
    my ($class, @arguments) = @_;
    return $class->volume_import_formats(@arguments);
}

sub check_stream {
    my ($storeid, $format, $base_snapshot, $with_snapshots) = @_;
    die "storage '$storeid' transfers only whole disks without their snapshots, in the format $STREAM_FORMAT\n"
        if $format ne $STREAM_FORMAT || $with_snapshots || defined $base_snapshot;
    return;
}

# Leaves the volume active, because a guest on this node may be using it.
sub volume_export {
    my ($class, $scfg, $storeid, $stream, $volname, $format, $snapshot, $base_snapshot, $with_snapshots) = @_;
    check_stream($storeid, $format, $base_snapshot, $with_snapshots);
    $class->activate_volume($storeid, $scfg, $volname, $snapshot);
    my $path = $class->path($scfg, $volname, $storeid, $snapshot);

    # A snapshot can be smaller than its volume.
    open my $device, '<', $path or die "failed to open $path: $!\n";
    my $bytes = sysseek $device, 0, SEEK_END or die "failed to read the size of $path: $!\n";
    close $device;

    PVE::Storage::Plugin::write_common_header($stream, $bytes);
    PVE::Tools::run_command(['dd', "if=$path", 'bs=1M', 'status=none'], output => '>&' . fileno $stream);
    return;
}

sub volume_import {
    my ($class, $scfg, $storeid, $stream, $volname, $format, $snapshot, $base_snapshot, $with_snapshots, $may_rename)
        = @_;
    check_stream($storeid, $format, $base_snapshot, $with_snapshots);
    my ($name, $vmid, $is_template) = ($class->parse_volname($volname))[1, 2, 5];
    my $bytes = number(PVE::Storage::Plugin::read_common_header($stream));

    my $allocate = sub {
        my $exists = any { $_->{name} eq $name } @{ run($storeid, 'list') };
        die "volume '$storeid:$name' already exists\n" if $exists && !$may_rename;
        # A template is read-only, so it starts as an ordinary disk.
        my $new_name = $exists ? undef : $name =~ s/\Abase-/vm-/r;
        return $class->alloc_image($storeid, $scfg, $vmid, 'raw', $new_name, $bytes / 1024);
    };
    my $disk = $class->cluster_lock_storage($storeid, $scfg->{shared}, undef, $allocate);

    eval {
        $class->activate_volume($storeid, $scfg, $disk);
        my $path = $class->path($scfg, $disk, $storeid);
        my @copy = ('dd', "of=$path", 'bs=64K', 'iflag=fullblock', 'conv=nocreat,notrunc,sparse,fsync', 'status=none');
        PVE::Tools::run_command(\@copy, input => '<&' . fileno $stream);
        $class->deactivate_volume($storeid, $scfg, $disk);
        $disk = $class->create_base($storeid, $scfg, $disk) if $is_template;
        1;
    } or do {
        my $error = $@;
        eval { $class->free_image($storeid, $scfg, $disk); 1 } or warn $@;
        die $error;
    };
    return "$storeid:$disk";
}

1;
