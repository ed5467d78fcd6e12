//! Parsing and writing of `.npy` headers.

use forge_adapters::npy::{Dtype, Header};
use forge_adapters::number::Number;

fn file(version: u8, text: &str, data: usize) -> Vec<u8> {
    let mut bytes = [&b"\x93NUMPY"[..], &[version, 0]].concat();
    match version {
        1 => bytes.extend((text.len() as u16).to_le_bytes()),
        _ => bytes.extend((text.len() as u32).to_le_bytes()),
    }
    bytes.extend(text.as_bytes());
    bytes.resize(bytes.len() + data, 0);
    bytes
}

fn fault(text: &str, data: usize) -> &'static str {
    Header::of_slice(&file(1, text, data)).expect_err("invalid file").code.name()
}

#[test]
fn headers_round_trip() {
    for shape in [&[][..], &[0], &[7], &[3, 4], &[2, 0, 5], &[123_456, 789]] {
        for dtype in [Dtype::F32, Dtype::F64] {
            let header = Header::c_order(dtype, shape);
            let mut bytes = header.encode();
            assert_eq!((bytes.len() % 64, bytes.len() as u64), (0, header.data_start));
            bytes.resize(header.file_bytes().min(1 << 20) as usize, 0);
            if bytes.len() as u64 == header.file_bytes() {
                assert_eq!(Header::of_slice(&bytes), Ok(header));
            }
        }
    }
}

/// The expected values come from `numpy.save` in NumPy 2.4.
#[test]
fn headers_match_numpy() {
    for (shape, text, length) in [
        (&[][..], "{'descr': '<f8', 'fortran_order': False, 'shape': (), }", 128),
        (&[3], "{'descr': '<f8', 'fortran_order': False, 'shape': (3,), }", 128),
        (&[3, 4], "{'descr': '<f8', 'fortran_order': False, 'shape': (3, 4), }", 128),
        (&[2, 3, 4], "{'descr': '<f8', 'fortran_order': False, 'shape': (2, 3, 4), }", 128),
    ] {
        let bytes = Header::c_order(Dtype::F64, shape).encode();
        assert_eq!(bytes.len(), length);
        assert_eq!(&bytes[..10], b"\x93NUMPY\x01\x00\x76\x00");
        assert_eq!(core::str::from_utf8(&bytes[10..]).map(str::trim_end), Ok(text));
        assert!(bytes[10 + text.len()..length - 1].iter().all(|b| *b == b' ') && bytes[length - 1] == b'\n');
    }
    // The prefix (10 bytes), the dictionary (98), NumPy's spare room for the first axis (20) and the newline (1) exceed
    // 128 bytes, so the header is padded to the next multiple of 64.
    assert_eq!(Header::c_order(Dtype::F64, &[1; 15]).encode().len(), 192);
}

#[test]
fn versions_orders_and_quotes_are_read() {
    let text = r#"{"shape": (2,3,), 'fortran_order':True,"descr":'<f4'}   "#;
    for version in [1, 2, 3] {
        let header = Header::of_slice(&file(version, text, 24)).expect("valid header");
        assert_eq!((header.number, &*header.shape, header.fortran), (Number::F32, &[2, 3][..], true));
        assert_eq!(header.data_start, if version == 1 { 10 } else { 12 } + text.len() as u64);
    }
}

#[test]
fn python_2_big_endian_and_integer_headers_are_read() {
    let old = "{'descr': '>f4', 'fortran_order': False, 'shape': (3L, 4L), }  \n";
    let header = Header::of_slice(&file(1, old, 48)).expect("valid header");
    assert_eq!((header.number, &*header.shape), (Number::BigF32, &[3, 4][..]));
    for (descr, bytes, value) in [
        ("|b1", &[1][..], 1.0),
        ("|u1", &[200], 200.0),
        ("|i1", &[200], -56.0),
        ("<i2", &[0xfe, 0xff], -2.0),
        (">u2", &[0xff, 0xfe], 65534.0),
        ("<u4", &[0, 0, 0, 0x80], 2147483648.0),
        ("<i8", &[0xff; 8], -1.0),
        (">f8", &[0x3f, 0xf8, 0, 0, 0, 0, 0, 0], 1.5),
    ] {
        let text = format!("{{'descr': '{descr}', 'fortran_order': False, 'shape': (1L,), }}\n");
        let header = Header::of_slice(&file(1, &text, bytes.len())).expect("valid header");
        let mut found = [0.0];
        header.number.decode(bytes, &mut found);
        assert_eq!((found[0], header.number.descr()), (value, descr.replace("|b1", "|u1").as_str()), "{descr}");
    }
}

#[test]
fn invalid_files_have_specific_codes() {
    let with = |descr: &str, shape: &str| format!("{{'descr': {descr}, 'fortran_order': False, 'shape': {shape}, }}\n");
    assert_eq!(fault(&with("'|O'", "(1,)"), 8), "npy_object");
    assert_eq!(fault(&with("[('a', '<f8')]", "(1,)"), 8), "npy_structured");
    assert_eq!(fault(&with("'|V8'", "(1,)"), 8), "npy_structured");
    assert_eq!(fault(&with("'<c8'", "(1,)"), 8), "npy_dtype");
    assert_eq!(fault(&with("'<f2'", "(1,)"), 2), "npy_dtype");
    assert_eq!(fault(&with("'<M8[ns]'", "(1,)"), 8), "npy_dtype");
    assert_eq!(fault(&with("'<f8'", "(2,)"), 8), "npy_length");
    assert_eq!(fault(&with("'<f8'", "(1,)"), 9), "npy_length");
    assert_eq!(fault(&with("'<f8'", "(4294967296, 4294967296)"), 0), "npy_shape_overflow");
    assert_eq!(fault(&with("'<f8'", "(4294967296, 0, 4294967296)"), 0), "npy_shape_overflow");
    for shape in ["3", "(-1,)", "(1 2,)", "(1,,2)", "(1.0,)", "(1"] {
        assert_eq!(fault(&with("'<f8'", shape), 8), "npy_header", "{shape}");
    }
    assert_eq!(fault("{'descr': '<f8', 'fortran_order': False}", 8), "npy_header");
    assert_eq!(fault("{'descr': '<f8', 'descr': '<f8', 'shape': (1,)}", 8), "npy_header");
    assert_eq!(fault("{'descr': '<f8', 'fortran_order': 0, 'shape': (1,)}", 8), "npy_header");
    assert_eq!(fault(&(with("'<f8'", "(1,)") + "x"), 8), "npy_header");
    assert_eq!(fault("{", 0), "npy_header");
    assert_eq!(fault("", 0), "npy_header");
}

#[test]
fn truncated_files_are_rejected() {
    let mut bytes = Header::c_order(Dtype::F64, &[1]).encode();
    bytes.extend([0; 8]);
    for cut in 0..bytes.len() {
        let code = Header::of_slice(&bytes[..cut]).expect_err("truncated file").code.name();
        let expected = match cut {
            0 => "not_npy",
            1..128 => "npy_truncated",
            _ => "npy_length",
        };
        assert_eq!(code, expected, "{cut}");
    }
    assert_eq!(Header::of_slice(b"PK\x03\x04").map_err(|f| f.code.name()), Err("not_npy"));
    assert_eq!(Header::of_slice(b"\x93NUMPY\x04\x00\x00\x00").map_err(|f| f.code.name()), Err("npy_version"));
    let long = [&b"\x93NUMPY"[..], &[2, 0], &70_000u32.to_le_bytes()].concat();
    assert_eq!(Header::of_slice(&long).map_err(|f| f.code.name()), Err("npy_header_too_long"));
}

#[test]
fn fault_points_at_its_field() {
    let fault = Header::of_slice(b"").expect_err("it is empty").at("/spec/A");
    assert_eq!((&*fault.pointer, fault.code.name(), fault.fix.is_some()), ("/spec/A", "not_npy", true));
}
