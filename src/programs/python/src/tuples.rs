//! Converts Python's tuples to keys in the tuple encoding, and back.

use bytes::Bytes;
use kvorum::tuple::{self, Element, MAX_DEPTH, Uuid};
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyFloat, PyInt, PyString, PyTuple};

use crate::convert::exception;

/// The limit for a packed tuple, far above that for a key. It is needed because nested tuples can share their elements, so
/// that a small object can have a huge encoding.
const MAX_BYTES: usize = 1 << 20;

#[pyfunction]
pub fn pack(elements: &Bound<'_, PyTuple>) -> PyResult<Bytes> {
    let mut total_bytes = 0;
    let elements = from_tuple(elements, 0, &mut total_bytes)?;
    Ok(tuple::encode(&elements))
}

#[pyfunction]
pub fn unpack<'py>(py: Python<'py>, key: &[u8]) -> PyResult<Bound<'py, PyAny>> {
    to_python(py, Element::Tuple(tuple::decode(key).map_err(exception)?))
}

/// Returns a class of the module `kvorum.tuples`.
fn class<'py>(py: Python<'py>, name: &str) -> PyResult<Bound<'py, PyAny>> {
    py.import("kvorum.tuples")?.getattr(name)
}

fn from_tuple(
    tuple: &Bound<'_, PyTuple>,
    depth: usize,
    total_bytes: &mut usize,
) -> PyResult<Vec<Element>> {
    if depth > MAX_DEPTH {
        return Err(PyValueError::new_err(format!(
            "the tuple is nested more than {MAX_DEPTH} levels deep"
        )));
    }
    let mut elements = Vec::new();
    for object in tuple.iter() {
        let element = match object.cast::<PyTuple>() {
            Ok(nested) => Element::Tuple(from_tuple(nested, depth + 1, total_bytes)?),
            Err(_) => from_scalar(&object)?,
        };
        *total_bytes += 1 + match &element {
            Element::Bytes(bytes) => bytes.len(),
            Element::String(text) => text.len(),
            _ => 0,
        };
        if *total_bytes > MAX_BYTES {
            return Err(PyValueError::new_err(format!(
                "the packed tuple would exceed {MAX_BYTES} bytes"
            )));
        }
        elements.push(element);
    }
    Ok(elements)
}

fn from_scalar(object: &Bound<'_, PyAny>) -> PyResult<Element> {
    Ok(if object.is_none() {
        Element::Null
    } else if object.is_instance_of::<PyString>() {
        Element::String(object.extract()?)
    } else if object.is_instance_of::<PyBool>() {
        Element::Bool(object.extract()?)
    } else if object.is_instance_of::<PyInt>() {
        Element::Int(object.extract()?)
    } else if let Ok(bytes) = object.cast::<PyBytes>() {
        Element::Bytes(bytes.as_bytes().to_vec())
    } else if object.is_instance(&class(object.py(), "Float32")?)? {
        Element::Float(object.extract()?)
    } else if object.is_instance_of::<PyFloat>() {
        Element::Double(object.extract()?)
    } else if object.is_instance(&class(object.py(), "UUID")?)? {
        Element::Uuid(Uuid::from_u128(object.getattr("int")?.extract()?))
    } else {
        return Err(PyTypeError::new_err(format!(
            "an element of a key must be str, bytes, int, float, bool, UUID, None or a tuple, not {}",
            object.get_type().name()?
        )));
    })
}

fn to_python(py: Python<'_>, element: Element) -> PyResult<Bound<'_, PyAny>> {
    match element {
        Element::Null => Ok(py.None().into_bound(py)),
        Element::Bytes(bytes) => bytes.into_bound_py_any(py),
        Element::String(text) => text.into_bound_py_any(py),
        Element::Int(number) => number.into_bound_py_any(py),
        Element::Float(number) => class(py, "Float32")?.call1((number,)),
        Element::Double(number) => number.into_bound_py_any(py),
        Element::Bool(flag) => flag.into_bound_py_any(py),
        Element::Uuid(uuid) => class(py, "UUID")?.call1((uuid.to_string(),)),
        Element::Tuple(elements) => {
            let objects = elements.into_iter().map(|element| to_python(py, element));
            Ok(PyTuple::new(py, objects.collect::<PyResult<Vec<_>>>()?)?.into_any())
        }
    }
}
