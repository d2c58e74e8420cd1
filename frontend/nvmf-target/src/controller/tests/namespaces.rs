//! Identify Namespace, byte by byte (NVME N2, N8).

use ashlar_nvme::Wire;
use ashlar_nvme::identify::IdentifyNamespace;

use super::identify::{assert_same, page};
use super::*;

#[test]
fn namespace_with_512_byte_blocks_matches_golden_bytes() {
    let expected = page(&[
        (0, "00 00 01 00"),                                       // NSZE
        (8, "00 00 01 00"),                                       // NCAP
        (16, "00 00 01 00"),                                      // NUSE
        (24, "12"),                                               // NSFEAT: NSABP, OPTPERF
        (30, "01"),                                               // NMIC: shared
        (33, "09"),                                               // DLFEAT: zeroes, WZ deallocates
        (34, "07 00 07 00 07 00"),                                // NAWUN, NAWUPF, NACWU
        (40, "07 00 00 00 07 00 00 00"),                          // NABSN, NABO, NABSPF, NOIOB
        (48, "00 00 00 02"),                                      // NVMCAP: 32 MiB
        (64, "07 00 07 00 07 00 07 00"),                          // NPWG, NPWA, NPDG, NPDA
        (72, "ff 00"),                                            // NOWS: 128 KiB
        (92, "01 00 00 00"),                                      // ANAGRPID
        (104, "b0 b1 b2 b3 b4 b5 b6 b7 b8 b9 ba bb bc bd 00 01"), // NGUID
        (128, "00 00 09 00"),                                     // LBAF0: 512
    ]);
    assert_same(&Fixture::io().identify(Cns::Namespace, 1).data.expect("response has data"), &expected);
}

#[test]
fn namespace_with_4096_byte_blocks_matches_golden_bytes() {
    let expected = page(&[
        (0, "00 00 01 00"),
        (8, "00 00 01 00"),
        (16, "00 00 01 00"),
        (24, "12"),
        (30, "01"),
        (33, "09"),
        (48, "00 00 00 10"), // NVMCAP: 256 MiB
        (72, "1f 00"),       // NOWS: 128 KiB
        (92, "02 00 00 00"),
        (104, "b0 b1 b2 b3 b4 b5 b6 b7 b8 b9 ba bb bc bd 00 02"),
        (128, "00 00 0c 00"), // LBAF0: 4096
    ]);
    let fixture = Fixture::io();
    assert_same(&fixture.identify(Cns::Namespace, 2).data.expect("response has data"), &expected);
    assert_same(&fixture.identify(Cns::AllocatedNamespace, 2).data.expect("response has data"), &expected);
}

fn identify(namespace: Namespace) -> IdentifyNamespace {
    let nsid = namespace.nsid.0;
    let reply = Fixture::with_namespaces([namespace]).identify(Cns::Namespace, nsid);
    IdentifyNamespace::read_from(&reply.data.expect("response has data")).expect("decode Identify Namespace")
}

#[test]
fn thin_namespace_reports_its_allocation_up_to_its_capacity() {
    for (nsid, nuse) in [(101, 0x2000), (102, 0x1_0000), (103, 0x1_0000)] {
        let id = identify(namespace(nsid));
        assert_eq!(id.nsfeat, 0x13);
        assert_eq!(id.nsze.get(), 0x1_0000);
        assert_eq!(id.ncap.get(), 0x1_0000);
        assert_eq!(id.nuse.get(), nuse);
    }
}

#[test]
fn inaccessible_namespace_reports_its_size_but_no_usage() {
    let id = identify(Namespace { ana_state: AnaState::Inaccessible, ..namespace(103) });
    assert_eq!(id.nsfeat, 0x13);
    assert_eq!(id.ncap.get(), 0x1_0000);
    assert_eq!(id.nuse.get(), 0);
    assert_eq!(id.nvmcap, [0; 16]);
}

#[test]
fn name_starts_the_vendor_specific_area() {
    let id = identify(Namespace { name: Some("db".to_owned()), ..namespace(1) });
    assert_eq!(id.bytes()[384..388], *b"db\0\0");
}

#[test]
fn independent_structure_reports_readiness_and_write_cache() {
    let mut write_through = namespace(2);
    write_through.backend.volatile_cache = false;
    let fixture = Fixture::with_namespaces([namespace(1), write_through]);
    let independent =
        |nsid| fixture.identify(Cns::IndependentNamespace, nsid).data.expect("response has data");
    assert_same(&independent(1), &page(&[(0, "00 01"), (4, "01"), (14, "01")]));
    assert_same(&independent(2), &page(&[(0, "20 01"), (4, "02"), (14, "01")]));
}

#[test]
fn inactive_nsid_returns_zeroes_and_invalid_nsid_is_rejected() {
    let fixture = Fixture::io();
    for cns in [Cns::Namespace, Cns::CsiNamespace, Cns::IndependentNamespace, Cns::AllocatedNamespace] {
        for nsid in [3, 4096] {
            assert_eq!(fixture.identify(cns, nsid).data, Some(vec![0; 4096]), "{cns:?}");
        }
        for nsid in [0, 4097, 0xFFFF_FFFE, 0xFFFF_FFFF] {
            let reply = fixture.identify(cns, nsid);
            assert_eq!(reply.status, Status::INVALID_NAMESPACE_OR_FORMAT, "{cns:?} {nsid:#x}");
        }
    }
}
