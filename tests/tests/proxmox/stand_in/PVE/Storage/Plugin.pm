# Stands in for the base class of Proxmox VE's storage plugins, with only what the plugin uses.
package PVE::Storage::Plugin;

use strict;
use warnings;

our @SHARED_STORAGE;

sub cluster_lock_storage {
    my ($class, $storeid, $is_shared, $timeout, $action) = @_;
    return $action->();
}

# A stream starts with the disk's size in bytes, as a little-endian 64-bit number.
sub write_common_header {
    my ($stream, $bytes) = @_;
    syswrite $stream, pack 'Q<', $bytes or die "failed to write the header: $!\n";
    return;
}

sub read_common_header {
    my ($stream) = @_;
    sysread $stream, my $header, 8 or die "failed to read the header: $!\n";
    return unpack 'Q<', $header;
}

1;
