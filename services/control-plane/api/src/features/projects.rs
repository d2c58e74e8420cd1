//! `ProjectService` handlers (CONTROL C65, C66).

use ashlar_control::Command;
use ashlar_control::projects::{self, Project, ProjectChange, ProjectCommand};
use ashlar_control::state::State;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1;
use ashlar_proto::v1::project_service_server::ProjectService;
use ashlar_workflows as workflows;
use ashlar_workflows::lookup::resource_id;
use tonic::{Request, Response, Status};

use crate::context::Api;

type Reply<T> = Result<Response<T>, Status>;

fn to_proto(state: &State, name: &str, project: Project) -> v1::Project {
    let volumes = projects::volumes_in(state, name).filter(|(_, volume)| !volume.is_hidden());
    v1::Project {
        name: format!("projects/{name}"),
        display_name: name.to_owned(),
        quota_bytes: project.quota_bytes,
        provisioned_bytes: projects::project_usage(state, name).bytes,
        volume_count: u32::try_from(volumes.count()).unwrap_or(u32::MAX),
    }
}

async fn describe_project(api: &Api, name: &str) -> Result<v1::Project, Status> {
    let state = api.plane.read(State::clone).await?;
    match projects::find_project(&state, name) {
        Some(project) if api.scope.contains(name) => Ok(to_proto(&state, name, project)),
        _ => Err(Reason::NoSuchResource
            .status(format!("project {name} not found; run `ashlar project list` to see all projects"))),
    }
}

async fn change_project(api: &Api, name: &str, change: ProjectChange) -> Result<(), Status> {
    workflows::submit(api, Command::Project(ProjectCommand { name: name.to_owned(), change })).await
}

#[tonic::async_trait]
impl ProjectService for Api {
    async fn list_projects(&self, _: Request<v1::ListProjectsRequest>) -> Reply<v1::ListProjectsResponse> {
        // Like a list of volumes, this works without a quorum.
        let state = self.plane.read_local(State::clone).await?;
        let visible =
            projects::all_projects(&state).into_iter().filter(|(name, _)| self.scope.contains(name));
        Ok(Response::new(v1::ListProjectsResponse {
            projects: visible.map(|(name, project)| to_proto(&state, name, project)).collect(),
            caller_project: self.scope.limit().unwrap_or_default().to_owned(),
            lookup_project: self.scope.lookup_project(&state).to_owned(),
        }))
    }

    async fn get_project(&self, request: Request<v1::GetProjectRequest>) -> Reply<v1::GetProjectResponse> {
        let project = describe_project(self, resource_id("projects", &request.get_ref().name)?).await?;
        Ok(Response::new(v1::GetProjectResponse { project: Some(project) }))
    }

    async fn create_project(
        &self,
        request: Request<v1::CreateProjectRequest>,
    ) -> Reply<v1::CreateProjectResponse> {
        let v1::CreateProjectRequest { display_name, quota_bytes } = request.into_inner();
        change_project(self, &display_name, ProjectChange::Create { quota_bytes }).await?;
        let project = describe_project(self, &display_name).await?;
        Ok(Response::new(v1::CreateProjectResponse { project: Some(project) }))
    }

    async fn update_project(
        &self,
        request: Request<v1::UpdateProjectRequest>,
    ) -> Reply<v1::UpdateProjectResponse> {
        let v1::UpdateProjectRequest { project, update_mask } = request.into_inner();
        let project = project.unwrap_or_default();
        let name = resource_id("projects", &project.name)?;
        if update_mask.unwrap_or_default().paths != ["quota_bytes"] {
            return Err(Reason::InvalidField.status("update_mask: only quota_bytes can be changed"));
        }
        change_project(self, name, ProjectChange::SetQuota { quota_bytes: project.quota_bytes }).await?;
        Ok(Response::new(v1::UpdateProjectResponse { project: Some(describe_project(self, name).await?) }))
    }

    async fn delete_project(
        &self,
        request: Request<v1::DeleteProjectRequest>,
    ) -> Reply<v1::DeleteProjectResponse> {
        change_project(self, resource_id("projects", &request.get_ref().name)?, ProjectChange::Delete)
            .await?;
        Ok(Response::new(v1::DeleteProjectResponse {}))
    }
}
